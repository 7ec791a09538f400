"""Measures the CPU time of the barest loops that make a replica and an upload. Needs root.

They encrypt and verify like ckptfs, but have no names, requests or retries. Compare with the race's rows "CPU time".
"""

import contextlib
import os
import socket
import ssl
import time
from concurrent.futures import ThreadPoolExecutor

import click
import xxhash

from fs.threads import untouched_buffer
from mount.bench.report import BenchReport, Row, describe_machine
from mount.cli.cluster import make_authority, make_node
from mount.console.output import json_option
from replicator.cluster.transport.records import (
    KEY_BYTES,
    OVERHEAD_BYTES,
    RECORD_BYTES,
    RecordCipher,
)
from tests.benchmarks.race.job import touch_memory
from tests.benchmarks.rows import run_and_print
from tests.support import harness

CACHED_BYTES = 256 << 10


def pieces(fd, piece_bytes):
    buffer = untouched_buffer(piece_bytes)
    for offset in range(0, os.fstat(fd).st_size, piece_bytes):
        yield buffer[: os.preadv(fd, [buffer], offset)]


def read_and_hash(fd, send=len):
    state = xxhash.xxh3_128()
    for piece in pieces(fd, CACHED_BYTES):
        state.update(piece)
        send(piece)
    return state.digest()


def send_replica(fd, link, key):
    cipher, record = RecordCipher(key), untouched_buffer(RECORD_BYTES + OVERHEAD_BYTES)
    with link:
        for piece in pieces(fd, RECORD_BYTES):
            link.sendall(cipher.encrypt_into(piece, record))


def receive_replica(fd, link, key):
    cipher, state = RecordCipher(key), xxhash.xxh3_128()
    record, buffer = untouched_buffer(RECORD_BYTES + OVERHEAD_BYTES), untouched_buffer(RECORD_BYTES)
    with link:
        while count := link.recv_into(record, 0, socket.MSG_WAITALL):
            state.update(piece := cipher.decrypt_into(record[:count], buffer))
            os.write(fd, piece)
    return state.digest()


def upload(fd, link, certificates):
    context = ssl.create_default_context(cafile=certificates / "ca.pem")
    link.setsockopt(socket.IPPROTO_TCP, socket.TCP_CORK, 1)
    with context.wrap_socket(link, server_hostname="127.0.0.1") as secured:
        return read_and_hash(fd, secured.sendall)


def discard(link, certificates):
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.num_tickets = 0  # the client reads nothing
    context.load_cert_chain(certificates / "node.pem", certificates / "node.key")
    with context.wrap_socket(link, server_side=True) as secured:
        while os.read(secured.fileno(), CACHED_BYTES):
            pass


def connection():
    with socket.create_server(("127.0.0.1", 0)) as server:
        return socket.create_connection(server.getsockname()), server.accept()[0]


def one_round(source, replica, certificates):
    """Returns the CPU time of each loop."""
    used_s, key = {}, os.urandom(KEY_BYTES)

    def timed(row, function, *arguments):
        began_s = time.thread_time()
        result = function(*arguments)
        used_s[row] = time.thread_time() - began_s
        return result

    checksum = timed("checksums: read, hash", read_and_hash, source)
    with ThreadPoolExecutor(1) as thread:
        ours, theirs = connection()
        thread.submit(timed, "replica: read, encrypt, send", send_replica, source, theirs, key)
        row = "replica: receive, decrypt, hash, write"
        assert timed(row, receive_replica, replica, ours, key) == checksum
        ours, theirs = connection()
        thread.submit(discard, theirs, certificates)
        row = "upload: read, hash, encrypt, send"
        assert timed(row, upload, source, ours, certificates) == checksum
    return used_s | {"all": sum(used_s.values())}


@click.command(help=__doc__)
@click.option("--mib", default=672, show_default=True)
@click.option("--rounds", default=5, show_default=True)
@json_option
def main(as_json, mib, rounds):
    def run(progress):
        base, samples = harness.session_base(), []
        with contextlib.ExitStack() as stack:
            stack.callback(harness.close_all)
            make_authority(base / "certificates", 1)
            certificates = make_node(base / "certificates", "127.0.0.1", 1)
            harness.mount_tmpfs(base / "ram", "huge=within_size")
            source = stack.enter_context(open(base / "ram/source", "w+b", 0))
            source.truncate(mib << 20)  # so that its pages are huge
            source.writelines([os.urandom(1 << 20)] * mib)
            for _ in range(rounds):
                with open(base / "ram/replica", "wb") as replica:
                    touch_memory(2 * mib << 20)
                    samples.append(one_round(source.fileno(), replica.fileno(), certificates))
        rows = [
            Row(name, "s", False, {"CPU time": [sample[name] for sample in samples]})
            for name in samples[0]
        ]
        return BenchReport(describe_machine(), {}, rows, [])

    run_and_print(run, as_json)


if __name__ == "__main__":
    main()
