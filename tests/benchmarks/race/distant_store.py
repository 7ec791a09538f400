"""Simulates a distant object store: distant_store.py PORT STORE_PORT.

Forwards TCP on loopback without reading it, so TLS passes. Each request is delayed, and each connection has a limited
rate. A request is whatever the client sends after the server has sent something; so is each step of a handshake.
"""

import contextlib
import os
import socket
import sys
import threading
import time

DELAY_S, BYTES_PER_S = 0.02, 90e6
PIECE_BYTES = 1 << 16  # the size of a pipe
BURST_S = 0.005  # sleeping for less than this would cost more CPU than the copy


def forward(source: socket.socket, sink: socket.socket, answered: threading.Event, is_client: bool):
    outlet, inlet = os.pipe()
    due_s = 0.0
    with contextlib.suppress(OSError):
        while count := os.splice(source.fileno(), inlet, PIECE_BYTES):
            if not is_client:
                answered.set()
            elif answered.is_set():
                answered.clear()
                time.sleep(DELAY_S)
            now_s = time.monotonic()
            due_s = max(due_s, now_s - BURST_S) + count / BYTES_PER_S
            if due_s > now_s + BURST_S:
                time.sleep(due_s - now_s)
            while count:
                count -= os.splice(outlet, sink.fileno(), count)
    with contextlib.suppress(OSError):
        sink.shutdown(socket.SHUT_WR)
    os.close(outlet)
    os.close(inlet)


def main() -> None:
    port, store_port = map(int, sys.argv[1:])
    server = socket.create_server(("127.0.0.1", port), backlog=512)
    while True:
        client, store = server.accept()[0], socket.create_connection(("127.0.0.1", store_port))
        answered = threading.Event()
        answered.set()
        for source, sink in ((client, store), (store, client)):
            source.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
            arguments = source, sink, answered, source is client
            threading.Thread(target=forward, args=arguments, daemon=True).start()


if __name__ == "__main__":
    main()
