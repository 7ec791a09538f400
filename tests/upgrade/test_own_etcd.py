"""A cluster that the previous release has created with `--new-cluster` is upgraded, with its state directories."""

import signal
from concurrent.futures import ThreadPoolExecutor

import pytest

from tests.mount.forming.conftest import node  # noqa: F401
from tests.mount.forming.test_healing import Site, send
from tests.support.waiting import DEADLINE
from tests.upgrade.files import describe, expected, fill
from tests.upgrade.installing import PREVIOUS, has_history, install

pytestmark = [pytest.mark.mount, pytest.mark.services]


@pytest.mark.long
@pytest.mark.skipif(not has_history(), reason="needs the git history")
def test_state_directories_of_the_release_open_whole(node, tmp_path):  # noqa: F811
    a, b, c, d = nodes = [node(name) for name in "abcd"]
    token, store, config = tmp_path / "token", tmp_path / "store", tmp_path / "a.toml"
    store.mkdir()
    config.write_text('replicas = 2\n[[rules]]\npath = "*.tmp"\npersist = "never"\n')

    def use(each, commit):
        install(tmp_path / each.name, commit)
        each.mount.prefix = ("env", f"PYTHONPATH={tmp_path / each.name}") if commit else ()

    def check(each):
        assert describe(each.path / "files") == expected(fill)
        status = each.mount.status()
        assert (status["durable"]["tier"], status["cluster"]["replicas"]) == (f"file://{store}", 2)
        assert "*.tmp" in each.mount.cli("config", "show", str(each.path)).stdout

    for each in (a, b, d):
        use(each, PREVIOUS)
    founding = "--new-cluster", "--token-file", token, "--durable", store, "--config", config
    a.start(*founding)
    b.join(a, token)
    fill(a.path / "files")
    a.mount.cli("wait", str(a.path), "--timeout", DEADLINE)

    c.join(b, token)  # a new node asks one of the release
    c.wait_for_members("abc")
    d.join(c, token)  # and the other way round
    for each in (c, d):
        check(each)
    d.mount.cli("drain", str(d.path), "--timeout", DEADLINE)

    use(a, None)
    a.mount.cli("restart", str(a.path))  # its agent stays that of the release
    check(a)
    token.unlink()
    for each in (a, b, c):
        each.kill()
    use(b, None)
    with ThreadPoolExecutor() as pool:
        starts = [pool.submit(a.start, *founding), *(pool.submit(n.join, a, token) for n in (b, c))]
        for start in starts:
            start.result()
    a.wait_for_members("abc")
    for each in nodes[:3]:
        check(each)


@pytest.mark.long
@pytest.mark.skipif(not has_history(), reason="needs the git history")
def test_a_cluster_of_the_release_changes_to_auto_node_by_node(node, tmp_path):  # noqa: F811
    a, b, c = nodes = [node(name) for name in "abc"]
    site, token = Site(node, tmp_path / "store"), tmp_path / "token"
    install(tmp_path / "release", PREVIOUS)
    for each in nodes:
        each.mount.prefix = "env", f"PYTHONPATH={tmp_path / 'release'}"
    a.start("--new-cluster", "--token-file", token, "--durable", site.store)
    for each in (b, c):
        each.join(a, token)
    c.wait_for_members("abc")
    fill(a.path / "files")
    a.mount.cli("wait", str(a.path), "--timeout", DEADLINE)
    cluster_id = site.record().id
    token.unlink()

    for each in (b, a, c):
        each.mount.cli("umount", str(each.path))
        each.mount.prefix = ()
        each.start("--cluster", "auto", "--durable", site.store)
        each.wait_for_members("abc")
        for reader in nodes:
            assert describe(reader.path / "files") == expected(fill)

    site.await_listed(3)
    number = site.record().cluster.generation.number
    send([a, b], signal.SIGSTOP)
    for each in (a, b):
        each.kill()
    for each in (*site.start("a"), c):
        assert describe(each.path / "files") == expected(fill)
    assert (site.record().id, site.record().cluster.generation.number) == (cluster_id, number + 1)
