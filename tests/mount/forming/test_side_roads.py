"""Creating and joining a cluster with other programs, files and addresses than the usual ones."""

import os
import shutil
import subprocess
import sys
from pathlib import Path

import pytest
import trio

from fs.errors import STORE_OWNED, CkptfsError, CodedError
from mount.cli import mount as command
from mount.cli.main import cli, run
from mount.config import loader
from mount.config.settings import ConfigError
from mount.forming import own_address
from mount.forming.admission.enrolment import Enrolment
from mount.forming.etcd.etcd_process import EtcdProcess, _examine, find_etcd
from mount.forming.etcd.roster import known_members
from mount.forming.state import certificates
from mount.forming.state.state_dir import PORT_COUNT, Address, StateDir
from mount.forming.state.tokens import JoinToken
from replicator.cluster.etcd import OutOfSpace, Txn
from tests.mount.run.lib import JobSite
from tests.support import harness
from tests.support.waiting import PROGRAM_S, wait_until

RULES = '[s3]\nregion = "r"\n[[rules]]\npath = "scratch"\npersist = "never"\n'


@pytest.fixture
def fake_etcd(tmp_path, monkeypatch):
    """Returns a function that installs a program with a version, and a script for all other calls."""

    def install(version: str, script: str = "") -> None:
        program = tmp_path / "etcd"
        program.write_text(
            f'#!/bin/sh\n[ "$1" = --version ] && echo "etcd Version: {version}" && exit\n{script}\n'
        )
        program.chmod(0o755)
        _examine.cache_clear()  # two files of one tick of the clock can look the same

    monkeypatch.setenv("PATH", f"{tmp_path}:{os.environ['PATH']}")
    install("3.4.23")
    return install


def founder(tmp_path, config=None, **flags):
    flags = {"new_cluster": True, "node": "a", "listen": "127.0.0.1", "port": 0} | flags
    loaded = loader.load_all(config, flags, environ={})
    enrolment = Enrolment(loaded.settings, StateDir(tmp_path / "state"))
    enrolment.check(loaded)
    return enrolment.enrolled(loaded), enrolment.state


def pipe_with(text: str) -> Path:
    reading, writing = os.pipe()
    os.write(writing, text.encode())
    os.close(writing)
    return Path(f"/dev/fd/{reading}")


# the configuration


def test_a_configuration_from_a_pipe_applies_and_stays(tmp_path, fake_etcd):
    enrolled, _ = founder(tmp_path, pipe_with(RULES), durable="s3://bucket")
    with enrolled as loaded:
        reloaded = loader.load_with_overrides(loaded.path, loaded.given).settings
    assert reloaded == loaded.settings
    assert ([rule.path for rule in reloaded.rules], reloaded.s3) == (["scratch"], {"region": "r"})


@pytest.mark.mount
def test_run_passes_a_configuration_from_a_pipe_on(tmp_path):
    site = JobSite(tmp_path)
    site.config.unlink()
    os.mkfifo(site.config)
    try:
        task = site.start('cd "$CKPTFS_DIR"; echo 1 > scratch; echo 1 > kept')
        site.config.write_text(RULES[RULES.index("[[") :])
        task.succeeds()
        assert (site.store / "kept").exists() and not (site.store / "scratch").exists()
    finally:
        site.close()


def test_nodes_share_a_file_with_the_keys_for_joining(tmp_path, fake_etcd):
    config = tmp_path / "all.toml"
    config.write_text(
        f'join = "first:9480"\ntoken_file = "/etc/token"\ntoken_ttl_s = "1h"\nport = 9480\nreplicas = 2\n'
        f'state_dir = "{tmp_path}/state"\netcd_quota = "8GiB"\n{RULES}'
    )
    assert not list(loader.load_with_overrides(config, []).settings.missing())

    def enrolment(*flags: str):
        params = command.mount.make_context("mount", ["/", *flags]).params
        keys = [*loader.variables(), *command.S3_FLAGS]
        given = {key: params[key] for key in keys if key in params}
        return command._enrolment("/", command._load(config, given))

    other, first = enrolment(), enrolment("--new-cluster", "--port", "0")
    assert (other.given.join_address(), other.given.port) == (("first", 9480), 9480)
    assert (first.given.join, first.given.port, first.given.token_ttl_s) == ("", 0, 3600)
    assert (first.state.path, first.token_file) == (tmp_path / "state", Path("/etc/token"))
    assert loader.load_all(None, {}, environ={"CKPTFS_PORT": "tcp://a:1"}).settings.port is None


@pytest.mark.parametrize(
    ("text", "message"),
    [
        ('new_cluster = true\njoin = "a"', "contradict each other"),
        ("port = 1", "port needs --new-cluster or --join"),
        ("new_cluster = true\nport = 65533", "must be 0 to 65532"),
        ('new_cluster = true\netcd_quota = "50%"', "write 16MiB to 100GiB"),
        ('new_cluster = true\nstate_dir = "state"', "absolute path"),
        ('join = "a"\ntoken_file = "ckptfs1.secret"', "absolute path"),
    ],
)
def test_bad_keys_for_joining_get_one_line(text, message, tmp_path, fake_etcd, capsys):
    (tmp_path / "bad.toml").write_text(text)
    assert run(cli, ["mount", "/", "--dry-run", "--config", str(tmp_path / "bad.toml")]) == 2
    said = " ".join(capsys.readouterr().err.split())
    assert message in said and "bad.toml" in said and "secret" not in said


def test_help_groups_the_options_in_80_columns():
    context = command.mount.make_context("mount", ["/"], terminal_width=78)
    lines = command.mount.get_help(context).splitlines()
    assert max(map(len, lines)) < 80 and not [line for line in lines if line.endswith("-")]
    assert lines[lines.index("Connection to S3:") + 1].split()[0] == "--s3-endpoint"
    listed = [line.split()[0] for line in lines if line.startswith("  --")]
    assert set(listed) - {"--help"} == {each.opts[0] for each in command.mount.params[1:]}


# the token


def test_a_refused_cluster_keeps_the_token_and_names_join(tmp_path, fake_etcd):
    token = tmp_path / "token"
    token.write_text("of the running cluster")
    enrolled, state = founder(tmp_path, token_file=str(token))
    with pytest.raises(CodedError, match=r"belongs to b; .* by --join HOST"), enrolled:
        raise CodedError("the store belongs to b", STORE_OWNED)
    assert token.read_text() == "of the running cluster" and not state.path.exists()

    enrolled, state = founder(tmp_path, token_file=str(tmp_path / "missing/token"))
    with pytest.raises(CkptfsError, match="cannot write"), enrolled:
        pytest.fail("it would mount without a token")


@pytest.mark.mount
@pytest.mark.services
@pytest.mark.long
def test_a_mount_in_the_foreground_writes_its_token(node, tmp_path):
    a, token = node("a"), tmp_path / "token"
    flags = ["--new-cluster", "--foreground", "--token-file", token]
    words = [harness.RUN_CKPTFS, "mount", a.path, *a.options, *flags]
    output = tmp_path / "output"
    with (
        output.open("w") as stream,
        subprocess.Popen([sys.executable, *words], env=a.mount.env, stderr=stream) as process,
    ):
        try:
            wait_until(token.exists, "the token")
            assert os.path.ismount(a.path) and JoinToken.read(token)
            wait_until(lambda: f"to add a node, copy {token}" in output.read_text(), "the advice")
        finally:
            process.terminate()


@pytest.mark.mount
@pytest.mark.services
@pytest.mark.long
def test_a_failed_start_invites_no_node(node, fake_etcd):
    fake_etcd("3.4.23", "echo 'panic: broken'")
    a = node("a")
    words = [harness.RUN_CKPTFS, "mount", a.path, *a.options, "--new-cluster", "--foreground"]
    words.remove("--json")
    env = a.mount.env | {"PATH": os.environ["PATH"]}
    done = subprocess.run(
        [sys.executable, *words], env=env, capture_output=True, text=True, timeout=PROGRAM_S
    )
    assert done.returncode and "broken" in done.stderr
    assert "to add a node" not in done.stdout + done.stderr


# the program


def test_the_version_of_etcd_decides_its_flags(fake_etcd):
    for version, flag in (
        ("3.4.16", "--experimental-peer"),
        ("3.6.0", "--peer"),
        ("3.7.1", "--peer"),
    ):
        fake_etcd(version)
        assert find_etcd().options()[-1] == f"{flag}-skip-client-san-verification"
    for version, message in ("3.3.25", "3.3.25 is older.*conda"), ("", "not print its version"):
        fake_etcd(version)
        with pytest.raises(CkptfsError, match=message):
            find_etcd()


@pytest.mark.parametrize(
    ("output", "cause"),
    [
        ("flag provided but not defined: -x\nUsage:\n\n", "not defined: -x$"),
        ('{"level":"warn"}\n{"level":"fatal","msg":"a","error":"b"}\n\tmain.go:28', "^a: b$"),
        ("panic: no space left on device\n\tmain.go:28", "no space.*130 MB.*--state-dir$"),
    ],
)
def test_a_failed_start_names_its_cause_and_no_deleted_log(output, cause, tmp_path, fake_etcd):
    fake_etcd("3.4.23", f"cat <<'END'\n{output}\nEND")
    enrolled, state = founder(tmp_path)
    with pytest.raises(CkptfsError, match=cause), enrolled:
        state.etcd_log.write_text("panic: of an earlier start\n")
        etcd = EtcdProcess(state)
        etcd.start()
        wait_until(lambda: etcd.has_failed, "its exit")
        raise CkptfsError(etcd.last_words())


@pytest.mark.services
def test_a_higher_quota_ends_the_alarm_and_is_inherited(member):
    async def main():
        a = member("a", etcd_quota="16MiB")
        await a.enter()
        with pytest.raises(OutOfSpace):
            for _ in range(1000):
                await a.roster.local.txn(Txn().put(b"/large", bytes(1 << 20)))
        await a.etcd.stop()
        a = member("a", etcd_quota="3GiB")
        await a.enter()
        assert (await a.roster.local.txn(Txn().put(b"/small", b""))).succeeded
        b = member("b", a)
        await b.enter()
        assert await b.roster.local.quota_bytes() == 3 << 30

    trio.run(main)


# addresses


def test_free_ports_are_not_those_of_launchers():
    taken = {29400, 29500, *range(15000, 25000)}
    assert taken.isdisjoint(port + n for port in own_address.FREE_PORTS for n in range(PORT_COUNT))


def test_a_node_leaves_only_an_address_that_it_has_lost(tmp_path, fake_etcd, monkeypatch):
    enrolled, state = founder(tmp_path, listen="127.0.0.2")
    with enrolled:
        port = state.config().address.port
    own_address.keep_or_move(state, "")
    assert state.config().address.host == "127.0.0.2"
    with pytest.raises(ConfigError, match="keep these"), founder(tmp_path, node="b")[0]:
        pass

    monkeypatch.setattr(own_address, "_has_lost", lambda address: True)
    monkeypatch.setattr(own_address, "_check_ports", lambda address: None)
    monkeypatch.setattr(own_address, "own_address", lambda contacts: "127.0.0.1")
    with pytest.raises(CkptfsError, match="start its network"):
        own_address.keep_or_move(state, "")
    monkeypatch.setattr(own_address, "own_address", lambda contacts: "192.0.2.7")
    own_address.keep_or_move(state, "")
    assert [state.config().address] == known_members(state.tls) == [Address("192.0.2.7", port)]
    assert certificates.names_host((state.tls / "node.pem").read_text(), "192.0.2.7")


@pytest.mark.services
def test_a_member_that_the_quorum_needs_can_move(member, tmp_path):
    async def main():
        a = member("a")
        await a.enter()
        b = member("b", a)
        await b.enter()
        copy = StateDir(Path(shutil.copytree(b.state.path, tmp_path / "copy", ignore=no_files)))
        with pytest.raises(CkptfsError, match="a copy of the state of node b"):
            await trio.to_thread.run_sync(own_address.keep_or_move, copy, "127.0.0.3")

        await b.etcd.stop()
        b = member("b", listen="127.0.0.2")
        await b.enter()
        members = (await a.roster.read()).members
        assert {(each.address.host, each.peer_address) for each in members} == {
            ("127.0.0.1", None),
            ("127.0.0.2", None),
        }
        assert len(await a.roster.probe(members)) == 2

    def no_files(directory, names):
        return [name for name in names if name.endswith((".wal", ".tmp"))]

    trio.run(main)


def test_the_state_of_release_0_2_0_opens(tmp_path):
    (tmp_path / "node.json").write_text(
        '{"node":"b","address":["10.0.0.2",9470],"shared":{"replicas":1},"member_id":7,'
        '"first_token":null,"contact":["10.0.0.1",9470],"format":1}'
    )
    config = StateDir(tmp_path).config()
    assert (config.address, config.member_id, config.quota_bytes) == (("10.0.0.2", 9470), 7, 0)


def test_etcd_beside_python_needs_no_active_environment(tmp_path, monkeypatch):
    (tmp_path / "etcd").write_text("#!/bin/sh\necho etcd Version: 3.5.9\n")
    (tmp_path / "etcd").chmod(0o755)
    monkeypatch.setenv("PATH", str(tmp_path / "empty"))
    monkeypatch.setattr("sys.executable", str(tmp_path / "python"))
    assert find_etcd().path == str(tmp_path / "etcd")


@pytest.mark.parametrize(
    ("in_path", "expected"),
    [("3.5.9", (3, 5, 9)), ("3.4.9", (3, 4, 16)), ("3.3.25", (3, 4, 16)), ("", (3, 4, 16))],
)
def test_etcd_in_path_is_preferred_only_if_newer(
    fake_etcd, tmp_path, monkeypatch, in_path, expected
):
    bundled = tmp_path / "libexec/etcd"
    bundled.parent.mkdir()
    bundled.write_text("#!/bin/sh\necho etcd Version: 3.4.16\n")
    bundled.chmod(0o755)
    fake_etcd(in_path)
    monkeypatch.setattr("sys.executable", str(bundled.with_name("python3")))
    assert find_etcd().version == expected


def test_mounts_that_start_together_choose_different_ports():
    choose = """if True:
        import random, sys
        from mount.forming.own_address import choose
        random.seed(1)
        print(choose("127.0.0.1", 0, []).port, flush=True)
        sys.stdin.read()"""
    options = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE, "cwd": harness.REPO_ROOT}
    with (
        subprocess.Popen([sys.executable, "-c", choose], **options) as first,
        subprocess.Popen([sys.executable, "-c", choose], **options) as second,
    ):
        assert int(first.stdout.readline()) != int(second.stdout.readline())
