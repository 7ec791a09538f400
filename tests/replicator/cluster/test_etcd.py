"""The etcd client against a real etcd: transactions, watches, failover, TLS."""

import functools
import json
import ssl
import subprocess
import time
from collections.abc import Awaitable, Callable
from pathlib import Path
from unittest import mock

import pytest
import trio
import trio.testing
import urllib3

from mount.cli.cluster import make_authority, make_node
from replicator.cluster.etcd import (
    ENDPOINTS,
    Compacted,
    Etcd,
    EtcdError,
    Kv,
    NeedsLogin,
    Txn,
    Unavailable,
    follow,
)
from replicator.cluster.etcd_connections import CallFailed
from tests.support.services.etcd import EtcdCluster
from tests.support.services.rgw import free_ports
from tests.support.waiting import DEADLINE_S


def run(body: Callable[[], Awaitable[None]]) -> None:
    """Runs *body* in trio, with a limit of one minute."""

    async def bounded() -> None:
        with trio.fail_after(DEADLINE_S):
            await body()

    trio.run(bounded)


def test_transaction_requires_all_compares(etcd: EtcdCluster) -> None:
    async def body() -> None:
        client = Etcd(etcd.endpoints)
        key, other = b"/txn/\xff\x00key", b"/txn/\xff\x00other"
        made = await client.txn(Txn().require_absent(key).put(key, b"\x00one"))
        assert made.succeeded
        kv, revision = await client.get(key)
        assert kv == Kv(key, b"\x00one", made.revision)
        assert revision == made.revision
        for refused in (
            Txn().require_absent(key),
            Txn().require_absent(b"/txn/", b"/txn0"),
            Txn().require_present(other),
            Txn().require_value(key, b"two"),
            Txn().require_revision(key, made.revision - 1),
            Txn().require_revision(other, 1),
        ):
            answer = await client.txn(refused.put(other, b"").get(key, on_failure=True))
            assert not answer.succeeded
            assert answer.found == [[Kv(key, b"\x00one", made.revision)]]
        done = await client.txn(
            Txn()
            .require_present(key)
            .require_value(key, b"\x00one")
            .require_revision(key, made.revision)
            .require_revision(other, 0)
            .require_absent(other)
            .delete(key)
            .put(other, b"new")
            .get(b"/txn/", b"/txn0")
        )
        assert done.succeeded
        assert [kv.key for kv in done.found[0]] == [other]

    run(body)


def test_range_is_read_at_one_revision(etcd: EtcdCluster) -> None:
    async def body() -> None:
        client = Etcd(etcd.endpoints)
        keys = [b"/pages/%05d" % number for number in range(4500)]
        for start in range(0, len(keys), 100):
            txn = Txn()
            for key in keys[start : start + 100]:
                txn.put(key, b"v")
            await client.txn(txn)
        found, revision = await client.get_range(b"/pages/", b"/pages0")
        assert [kv.key for kv in found] == keys
        await client.txn(Txn().delete(b"/pages/", b"/pages0"))
        assert await client.get_range(b"/pages/", b"/pages0") == ([], revision + 1)
        then, _ = await client.get_range(b"/pages/", b"/pages0", revision)
        assert then == found

    run(body)


def test_watch_delivers_every_change_in_order(etcd: EtcdCluster) -> None:
    async def body() -> None:
        client = Etcd(etcd.endpoints)
        before = (await client.txn(Txn().put(b"/watch/a", b"1"))).revision
        await client.txn(Txn().put(b"/watch/b", b"2").delete(b"/watch/a"))
        received: list[Kv] = []
        complete = trio.Event()

        async def on_change(kvs: list[Kv]) -> None:
            received.extend(kvs)
            if len(received) >= 4:
                complete.set()

        async with trio.open_nursery() as nursery:
            nursery.start_soon(client.watch, b"/watch/", b"/watch0", before, on_change)
            await client.txn(Txn().put(b"/elsewhere", b""))
            await client.txn(Txn().put(b"/watch/c", b"3"))
            await complete.wait()
            nursery.cancel_scope.cancel()
        assert [(kv.key, kv.value) for kv in received] == [
            (b"/watch/a", b"1"),
            (b"/watch/b", b"2"),
            (b"/watch/a", None),
            (b"/watch/c", b"3"),
        ]
        assert received[1].revision == received[2].revision == before + 1

    run(body)


def test_reading_compacted_history_raises_compacted(own_etcd: Callable[[int], EtcdCluster]) -> None:
    cluster = own_etcd(1)

    async def body() -> None:
        client = Etcd(cluster.endpoints)
        for number in range(5):
            last = (await client.txn(Txn().put(b"/k", b"%d" % number))).revision
        await client.compact(last)

        async def on_change(kvs: list[Kv]) -> None:
            pass

        with pytest.raises(Compacted) as caught:
            await client.watch(b"/", b"0", 2, on_change)
        assert caught.value.revision == last
        with pytest.raises(Compacted):
            await client.get_range(b"/", b"0", 2)

    run(body)


def test_revoked_lease_deletes_its_keys(etcd: EtcdCluster) -> None:
    async def body() -> None:
        client = Etcd(etcd.endpoints)
        lease = await client.grant(1)
        await client.txn(Txn().put(b"/lease/here", b"", lease))
        for _ in range(6):
            await trio.sleep(0.3)
            assert await client.keep_alive(lease)
        assert (await client.get(b"/lease/here"))[0].value is not None
        await client.revoke(lease)
        assert (await client.get(b"/lease/here"))[0].value is None
        assert not await client.keep_alive(lease)

    run(body)


def test_requests_survive_the_loss_of_one_member(own_etcd: Callable[[int], EtcdCluster]) -> None:
    cluster = own_etcd(3)

    async def body() -> None:
        client = Etcd(cluster.endpoints, give_up_s=DEADLINE_S)
        received: list[int] = []
        last = 0
        end = trio.Event()

        async def on_change(kvs: list[Kv]) -> None:
            nonlocal last
            if kvs[-1].value == b"-1":
                end.set()
            received.extend(int(kv.value or b"") for kv in kvs)
            last = kvs[-1].revision

        async def follow() -> None:
            while True:
                try:
                    await client.watch(b"/m/", b"/m0", last + 1, on_change)
                except Unavailable:
                    await trio.sleep(0.05)

        number = 0
        async with trio.open_nursery() as nursery:
            nursery.start_soon(follow)
            for member in cluster.members:
                for failure in ("kill", "stop"):
                    await trio.to_thread.run_sync(getattr(member, failure))
                    for _ in range(5):
                        await client.txn(Txn().put(b"/m/", b"%d" % number))
                        number += 1
                    recover = member.again if failure == "kill" else member.go_on
                    await trio.to_thread.run_sync(recover)
                    await trio.to_thread.run_sync(cluster.wait)
            await client.txn(Txn().put(b"/m/", b"-1"))
            await end.wait()
            nursery.cancel_scope.cancel()
        # a transaction without a compare may be executed twice
        assert sorted(set(received)) == list(range(-1, number))

    run(body)


def test_lost_quorum_raises_unavailable_in_time(
    own_etcd: Callable[[int], EtcdCluster],
) -> None:
    cluster = own_etcd(3)
    cluster.members[0].kill()
    cluster.members[1].kill()

    async def body() -> None:
        client = Etcd(cluster.endpoints, give_up_s=2)
        for request in (functools.partial(client.get, b"/k"), functools.partial(client.grant, 5)):
            began_s = time.monotonic()
            with pytest.raises(Unavailable) as caught:
                await request()
            assert (
                time.monotonic() - began_s < DEADLINE_S
            )  # exactly: tests/replicator/cluster/simulated/test_timing.py
            assert client.names in str(caught.value)

    run(body)


async def ask_once(endpoints, **options):
    """Sends one request, and waits for its result even though the client has no time for a second one."""

    client = Etcd(endpoints, give_up_s=0.0, **options)
    post = client._post

    async def post_patiently(endpoint, path, data, timeout_s):
        with trio.CancelScope(shield=True):
            return await post(endpoint, path, data, 30.0)

    with mock.patch.object(client, "_post", post_patiently):
        await client.get(b"k")


def test_unreachable_endpoint_is_explained() -> None:
    (port,) = free_ports(1)

    async def body() -> None:
        with pytest.raises(Unavailable, match="connection refused"):
            await ask_once([("127.0.0.1", port)])
        with pytest.raises(Unavailable, match=r"no\.such\.host\.invalid:2379: host name not found"):
            await ask_once([("no.such.host.invalid", 2379)])

    run(body)


def test_rejected_request_is_not_retried(etcd: EtcdCluster) -> None:
    async def body() -> None:
        txn = Txn()
        for number in range(200):
            txn.put(b"/many/%d" % number, b"")
        with pytest.raises(EtcdError, match="too many operations"):
            await Etcd(etcd.endpoints).txn(txn)

    run(body)


def test_tls_authenticates_client_and_server(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Proxies and certificate authorities from the environment are ignored."""
    certificates = tmp_path / "certs"
    make_authority(certificates, 1)
    ours, theirs = (make_node(certificates, name, 1) for name in ("a", "127.0.0.1"))
    make_authority(tmp_path / "strange", 1)
    stranger = make_node(tmp_path / "strange", "a", 1)
    (port,) = free_ports(1)
    monkeypatch.setenv("HTTP_PROXY", f"http://127.0.0.1:{port}")
    monkeypatch.setenv("HTTPS_PROXY", f"http://127.0.0.1:{port}")
    monkeypatch.setenv("REQUESTS_CA_BUNDLE", str(stranger / "ca.pem"))
    etcd = EtcdCluster(tmp_path / "etcd", certificates=theirs)

    async def body() -> None:
        client = Etcd(etcd.endpoints, certificates=ours)
        made = await client.txn(Txn().put(b"k", b"v"))
        seen = trio.Event()

        async def on_change(kvs: list[Kv]) -> None:
            assert [kv.value for kv in kvs] == [b"v"]
            seen.set()

        async with trio.open_nursery() as nursery:
            nursery.start_soon(client.watch, b"k", b"l", made.revision, on_change)
            await seen.wait()
            nursery.cancel_scope.cancel()
        with pytest.raises(Unavailable, match=r"certificate rejected: .*certificate"):
            await ask_once(etcd.endpoints, certificates=stranger)
        by_name = [("localhost", etcd.endpoints[0][1])]
        with pytest.raises(Unavailable, match="Hostname mismatch"):
            await ask_once(by_name, certificates=ours)
        with pytest.raises(Unavailable, match=r"if etcd uses TLS, write etcds://"):
            await ask_once(etcd.endpoints)

    try:
        run(body)
    finally:
        etcd.close()


@pytest.mark.parametrize("has_key_usage", [True, False])
def test_old_and_new_authorities_work_with_strict_defaults(
    own_etcd, tmp_path, monkeypatch, has_key_usage
):
    """urllib3 verifies strictly from Python 3.13 on. The first releases made authorities without keyUsage."""
    strict = functools.partial(
        urllib3.util.create_urllib3_context, verify_flags=ssl.VERIFY_X509_STRICT
    )
    monkeypatch.setattr(urllib3.connection, "create_urllib3_context", strict)
    if not has_key_usage:
        old = "openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -subj /CN=old -days 1"
        files = "-addext basicConstraints=critical,CA:TRUE -keyout ca.key -out ca.pem"
        subprocess.run([*old.split(), *files.split()], cwd=tmp_path, check=True)
    make_authority(tmp_path, 1)
    node = make_node(tmp_path, "127.0.0.1", 1)
    verify = ["openssl", "verify", "-x509_strict", "-CAfile", "ca.pem", "node.pem"]
    assert (subprocess.call(verify, cwd=node) == 0) == has_key_usage
    client = Etcd(own_etcd(1, node).endpoints, certificates=node)
    assert trio.run(client.txn, Txn().put(b"k", b"v")).succeeded


@pytest.mark.parametrize("tls", [True, False])
def test_etcd_with_users_and_roles_is_named_as_the_cause(own_etcd, tmp_path, tls):
    make_authority(tmp_path, 1)
    node = make_node(tmp_path, "127.0.0.1", 1) if tls else None
    cluster = own_etcd(1, node)
    for command in ("user add root:test", "user grant-role root root", "auth enable"):
        cluster.etcdctl(*command.split())
    with pytest.raises(NeedsLogin, match="RBAC"):
        trio.run(Etcd(cluster.endpoints, certificates=node).txn, Txn().put(b"k", b"v"))


def test_requests_and_watches_leave_two_silent_members(own_etcd, monkeypatch):
    monkeypatch.setattr("replicator.cluster.etcd.WATCH_TEST_S", (600, 600))
    cluster = own_etcd(5)

    async def body():
        client = Etcd(cluster.endpoints)
        send, changes = trio.open_memory_channel(10)
        async with trio.open_nursery() as nursery:
            nursery.start_soon(follow, client, b"k", lambda kvs, _: send.send(kvs))
            assert await changes.receive() == []
            for member in cluster.members[:2]:
                member.stop()
            await Etcd(cluster.endpoints[2:], give_up_s=30).txn(Txn().put(b"k", b"v"))
            # a node that is offline asks through such a copy
            assert (await client.untrusted().get(b"k"))[0].value == b"v"
            assert (await changes.receive())[0].value == b"v"
            nursery.cancel_scope.cancel()

    run(body)


@pytest.mark.parametrize("is_own_etcd", [False, True])
@pytest.mark.parametrize("count", [3, 5])
def test_a_request_outlasts_an_election_and_the_silent_members(count, is_own_etcd, tmp_path):
    """The first member is well, but has passed the request to the leader, whose machine has failed."""
    endpoints = [("127.0.0.1", port) for port in range(1, count + 1)]
    client = Etcd(endpoints)
    if is_own_etcd:  # the settings name one endpoint, and a file has all
        (tmp_path / ENDPOINTS).write_text(json.dumps(endpoints))
        with mock.patch("replicator.cluster.etcd.etcd_context", return_value=None):
            client = Etcd(endpoints[:1], certificates=tmp_path)

    async def call(endpoint, method, request, timeout_s):
        if endpoint[1] <= 1 + count // 2:
            await trio.sleep(timeout_s)
            raise TimeoutError("timed out")
        await trio.sleep(0.1)
        return b""

    with mock.patch.object(client._connections, "call", call):
        trio.run(client.revoke, 7, clock=trio.testing.MockClock(autojump_threshold=0))
    assert client.requests == 2 + count // 2


@pytest.mark.parametrize("is_silent", [True, False])
def test_a_client_stays_with_a_member_that_has_a_new_leader(is_silent):
    client, asked = Etcd([("127.0.0.1", port) for port in (1, 2, 3)]), []

    async def call(endpoint, method, request, timeout_s):
        asked.append(endpoint[1])
        if len(asked) > 1:
            return b""
        if not is_silent:
            raise CallFailed(14, "etcdserver: leader changed")
        await trio.sleep(timeout_s - 0.2)
        async with trio.open_nursery() as nursery:  # another request, after the election
            nursery.start_soon(client.compact, 1)
        await trio.sleep(0.2)
        raise TimeoutError("timed out")

    with mock.patch.object(client._connections, "call", call):
        trio.run(client.revoke, 7, clock=trio.testing.MockClock(autojump_threshold=0))
    assert set(asked) == {1}


def test_watch_ends_when_its_member_has_no_leader(own_etcd, monkeypatch):
    monkeypatch.setattr("replicator.cluster.etcd.WATCH_TEST_S", (600, 600))
    cluster = own_etcd(2)

    async def kill_the_other(_):
        cluster.members[1].kill()

    async def body():
        client = Etcd(cluster.endpoints)
        made = await client.txn(Txn().put(b"k", b"v"))
        with pytest.raises(Unavailable, match="no leader"):
            await client.watch(b"k", b"l", made.revision, kill_the_other)

    run(body)
