"""The tiers of tests, and fixtures: real mounts in both lanes, and a plain tmpfs to compare them with.

Tests with a fixture that mounts get the marker `mount`. Tests with a real object store or etcd get the markers
`services` and `mount`. `--quick` leaves out these and the `slow` ones. Those marked `long` run only with `--long`.
If no argument chooses tests, only the short tier runs (tests/tiers.txt).

If a program or a privilege is missing, the test is skipped with the reason. With CI=true, every skipped test fails,
unless it needs the git history.
A traceback in the log of a daemon fails the test, unless it matches the marker `expects_traceback(pattern)`.
A failed test leaves its evidence in build/failures (tests.support.evidence).
"""

import gc
import itertools
import os
import re
import signal
import subprocess
from collections.abc import Callable, Generator, Iterator
from pathlib import Path
from typing import Any

import hypothesis
import pytest

from tests.fs.posix import places
from tests.fs.posix.lib import end_children
from tests.support import evidence, harness
from tests.support.disk import Disk
from tests.support.harness import Mount
from tests.support.parts import Shard
from tests.support.services import etcd as etcd_module
from tests.support.services import rgw as rgw_module
from tests.support.services.etcd import EtcdCluster
from tests.support.services.fault_proxy import FaultProxy
from tests.support.services.rgw import Rgw
from tests.support.tiers import LONG_VARIABLE, tier_of, tiers_in
from tests.support.waiting import DEADLINE_S
from tests.upgrade.installing import NO_HISTORY

os.environ["AWS_EC2_METADATA_DISABLED"] = "true"  # also when pytest runs without tests/run.sh

MOUNT_FIXTURES = {
    "lane",
    "_lane_mount",
    "ckpt",
    "mnt_obj",
    "make_mount",
    "both_lanes",
    "tmpfs_dir",
    "make_cluster",
}
GUARD_GRACE_S = 15.0  # after the timeout of a test, the guard kills the daemons of its mounts

_numbers = itertools.count()


def pytest_addoption(parser: pytest.Parser) -> None:
    ops = int(os.environ.get("CKPTFS_SIDE_BY_SIDE_OPS", "400"))
    seed = os.environ.get("CKPTFS_SIDE_BY_SIDE_SEED")
    parser.addoption(
        "--quick", action="store_true", help="only tests that need no root and little time"
    )
    for tier, text in (("short", "only the short tier"), ("rest", "all but the short tier")):
        parser.addoption(f"--{tier}", action="store_const", dest="tier", const=tier, help=text)
    parser.addoption("--long", action="store_true", help="also long series and benchmarks")
    parser.addoption(
        "--beyond-default", action="store_true", help="only tests that --long adds or prolongs"
    )
    parser.addoption("--shard", type=Shard.parse, metavar="I/N", help="only the I-th of N shards")
    parser.addoption("--timed", choices=("only", "not"), help="select by the marker `timed`")
    parser.addoption("--kills", type=int, default=13, help="random kills per load test")
    parser.addoption(
        "--node-kill-stride",
        type=int,
        default=0,
        help="kill the node at every N-th step (default: by tier)",
    )
    parser.addoption(
        "--worker-kill-stride", type=int, default=3, help="kill the worker at every N-th step"
    )
    parser.addoption("--side-by-side-ops", type=int, default=ops, help="random operations per seed")
    parser.addoption(
        "--side-by-side-seed", type=int, default=seed and int(seed), help="repeat this seed"
    )


def pytest_configure(config: pytest.Config) -> None:
    config.pluginmanager.register(evidence)
    if hasattr(config, "workerinput"):  # one of several processes
        harness.separate_mounts()
    if config.getoption("--long"):
        os.environ[LONG_VARIABLE] = "1"
    if not config.getoption("--hypothesis-profile"):
        hypothesis.settings.load_profile("ci")  # fixed seeds, and no limits of time


def pytest_ignore_collect(collection_path: Path, config: pytest.Config) -> bool | None:
    """Saves each process the import of files that have no test of the tier."""
    tier = _wanted_tier(config)
    if tier and collection_path.match("test_*.py"):
        return tier not in tiers_in(os.path.relpath(collection_path, config.rootpath)) or None
    return None


def pytest_generate_tests(metafunc: pytest.Metafunc) -> None:
    places.parametrize(metafunc)


@pytest.hookimpl(tryfirst=True)
def pytest_collection_modifyitems(config: pytest.Config, items: list[pytest.Item]) -> None:
    items[:] = itertools.filterfalse(places.is_redundant, items)
    for item in items:
        if MOUNT_FIXTURES & set(getattr(item, "fixturenames", ())):
            item.add_marker(pytest.mark.mount)
        if {"rgw", "etcd", "own_etcd"} & set(getattr(item, "fixturenames", ())):
            item.add_marker(pytest.mark.services)
        # tests that request one of these fixtures at run time set the marker themselves
        if item.get_closest_marker("services") is not None:
            item.add_marker(pytest.mark.mount)
    _select_tier(config, items)


def pytest_collection_finish() -> None:
    gc.freeze()  # else each full collection examines torch and ten thousand tests


def _wanted_tier(config: pytest.Config) -> str | None:
    """Returns "short" or "rest", or None for both."""
    has_paths = config.args_source is pytest.Config.ArgsSource.ARGS
    has_choice = any(config.getoption(name, None) for name in ("keyword", "markexpr", "lf", "long"))
    return config.getoption("tier") or (None if has_paths or has_choice else "short")


def _select_tier(config: pytest.Config, items: list[pytest.Item]) -> None:
    chosen = items
    if not config.getoption("--long"):
        chosen = [item for item in chosen if not item.get_closest_marker("long")]
    if tier := _wanted_tier(config):
        chosen = [item for item in chosen if tier_of(item.nodeid) == tier]
    if config.getoption("--quick"):
        chosen = [
            item for item in chosen if not any(map(item.get_closest_marker, ("mount", "slow")))
        ]
    if config.getoption("--beyond-default"):
        chosen = [
            item
            for item in chosen
            if item.get_closest_marker("long") or hasattr(item.module, "by_tier")
        ]
    if shard := config.getoption("--shard"):
        chosen = [item for item in chosen if shard.has(item.nodeid)]
    if timed := config.getoption("--timed"):
        chosen = [
            item for item in chosen if bool(item.get_closest_marker("timed")) == (timed == "only")
        ]
    if len(chosen) < len(items):
        config.hook.pytest_deselected(items=list({*items} - {*chosen}))
        items[:] = chosen


def _fail_if_skipped(report: Any) -> None:
    if report.skipped and not hasattr(report, "wasxfail") and harness.in_ci():
        reason = report.longrepr[2] if isinstance(report.longrepr, tuple) else report.longrepr
        if str(reason).endswith(NO_HISTORY):
            return
        report.outcome = "failed"
        report.longrepr = (
            f"{reason}\nWith CI=true no test may be skipped: install or start the missing program."
        )


@pytest.hookimpl(wrapper=True)
def pytest_runtest_makereport() -> Generator[None, pytest.TestReport, pytest.TestReport]:
    report = yield
    _fail_if_skipped(report)
    return report


@pytest.hookimpl(wrapper=True)
def pytest_make_collect_report() -> Generator[None, pytest.CollectReport, pytest.CollectReport]:
    report = yield
    _fail_if_skipped(report)
    return report


@pytest.fixture(scope="session")
def _guard() -> harness.Guard:
    return harness.Guard()


@pytest.fixture(autouse=True)
def _guarded(request: pytest.FixtureRequest) -> Iterator[None]:
    """Starts the countdown of the guard for tests that use a mount."""
    if request.node.get_closest_marker("mount") is None:
        before = harness.prepared_count
        yield
        assert harness.prepared_count == before, "a test that mounts needs the marker `mount`"
        return
    guard = request.getfixturevalue("_guard")
    marker = request.node.get_closest_marker("timeout")
    timeout_s = marker.args[0] if marker else float(request.config.getini("timeout"))
    guard.set(timeout_s + GUARD_GRACE_S)
    yield
    guard.set(None)


@pytest.fixture(autouse=True)
def _no_traceback(request: pytest.FixtureRequest) -> Iterator[None]:
    yield
    patterns = [marker.args[0] for marker in request.node.iter_markers("expects_traceback")]
    for text in harness.take_tracebacks():
        is_expected = any(re.search(pattern, text) for pattern in patterns)
        assert is_expected, f"a daemon has logged a traceback:\n{text}"


@pytest.fixture(autouse=True)
def _same_signal_mask() -> Iterator[None]:
    """A command that runs inside of the test's process blocks signals. Later tests would miss theirs."""
    blocked = signal.pthread_sigmask(signal.SIG_BLOCK, ())
    yield
    signal.pthread_sigmask(signal.SIG_SETMASK, blocked)


def _skip_if(reason: str | None) -> None:
    if reason is not None:
        pytest.skip(reason)


@pytest.fixture(scope="session", autouse=True)
def _nothing_left(tmp_path_factory: pytest.TempPathFactory) -> Iterator[None]:
    """Removes all mounts, processes and directories at the end of the session. Fails if a test left a mount."""
    harness.close_stale()
    yield
    left = harness.close_all()
    assert not left, f"mounts left by tests (now detached): {left}"
    assert not harness.mounts_under(tmp_path_factory.getbasetemp())


@pytest.fixture(scope="session", params=harness.LANES)
def lane(request: pytest.FixtureRequest) -> str:
    """The name of the lane. Each test with this fixture runs once in each lane."""
    name = str(request.param)
    _skip_if(harness.why_no_passthrough() if name == "passthrough" else harness.why_no_fuse())
    return name


@pytest.fixture
def place() -> str:
    """Where the shared mount has the contents of files. Tests of POSIX run with each place."""
    return places.RAM


@pytest.fixture(scope="session")
def _mount_of(_nothing_left: None) -> Iterator[Callable[..., Mount]]:
    """Returns the shared mount of a lane and a place. It starts on first use, and again if a test broke it."""
    mounts: dict[tuple[str, str], Mount] = {}

    def get(lane_name: str, place_name: str = places.RAM) -> Mount:
        key = lane_name, place_name
        if key in mounts and not mounts[key].answers():
            mounts.pop(key).close()
        if key not in mounts:
            mounts[key] = places.start(*key)
        return mounts[key]

    yield get
    for mount in mounts.values():
        mount.close()


@pytest.fixture
def _lane_mount(lane: str, place: str, _mount_of: Callable[..., Mount]) -> Mount:
    return _mount_of(lane, place)


@pytest.fixture
def mnt_obj(_lane_mount: Mount) -> Mount:
    """The shared Mount of this lane. A test that kills the supervisor or fills the arena must use `make_mount`."""
    return _lane_mount


@pytest.fixture
def ckpt(_lane_mount: Mount) -> Iterator[Path]:
    """A new directory on the shared mount of each lane. It is deleted after the test."""
    yield from _fresh_directory(_lane_mount.path)


@pytest.fixture
def both_lanes(_mount_of: Callable[[str], Mount]) -> dict[str, Mount]:
    """The shared mounts of both lanes, by lane, for tests that compare them."""
    _skip_if(harness.why_no_passthrough())
    return {name: _mount_of(name) for name in harness.LANES}


@pytest.fixture
def make_mount() -> Iterator[Callable[..., Mount]]:
    """Creates mounts for one test: `make_mount(size=..., lane=..., extra_args=..., env=...)`."""
    _skip_if(harness.why_no_fuse())
    made: list[Mount] = []

    def make(**kwargs: Any) -> Mount:
        if harness.why_no_passthrough() is not None:
            kwargs.setdefault("lane", "plain")
        made.append(Mount.start(**kwargs))
        return made[-1]

    yield make
    for mount in reversed(made):
        mount.close()


@pytest.fixture(scope="session")
def rgw(_nothing_left: None) -> Iterator[Rgw]:
    """A real S3 store on loopback (tests.support.services.rgw). It starts on first use."""
    _skip_if(rgw_module.why_not())
    gateway = Rgw.start(harness.session_base() / "rgw")
    yield gateway
    gateway.close()


@pytest.fixture(scope="session")
def _etcd(_nothing_left: None) -> Iterator[EtcdCluster]:
    _skip_if(etcd_module.why_not())
    cluster = EtcdCluster(harness.session_base() / "etcd")
    yield cluster
    cluster.close()


@pytest.fixture
def etcd(_etcd: EtcdCluster) -> EtcdCluster:
    """A shared etcd with one member. Tests must not stop it, and each uses its own cluster name."""
    return _etcd


@pytest.fixture
def own_etcd(tmp_path: Path, _nothing_left: None) -> Iterator[Callable[..., EtcdCluster]]:
    """Creates etcd clusters of 1 or 3 members, which the test may kill. *certificates*: use mutual TLS."""
    _skip_if(etcd_module.why_not())
    made: list[EtcdCluster] = []

    def make(count: int, certificates: Path | None = None) -> EtcdCluster:
        directory = tmp_path / f"etcd{len(made)}"
        made.append(EtcdCluster(directory, count, certificates=certificates))
        return made[-1]

    yield make
    for cluster in made:
        cluster.close()


@pytest.fixture
def proxy(rgw: Rgw) -> Iterator[FaultProxy]:
    """A proxy for `rgw` that injects faults (tests.support.services.s3_faults). The test fails if the proxy does."""
    with FaultProxy(rgw.port) as proxy:
        yield proxy
    assert proxy.errors == []
    assert not (proxy.amazon and proxy.amazon.swallowed), "a void upload was completed"


@pytest.fixture(scope="session")
def _tmpfs_root(_nothing_left: None) -> Iterator[Path]:
    _skip_if(harness.why_no_fuse())
    root = harness.session_base() / "tmpfs"
    harness.mount_tmpfs(root)
    yield root
    harness.detach(str(root))


@pytest.fixture
def tmpfs_dir(_tmpfs_root: Path) -> Iterator[Path]:
    """A new directory on a plain tmpfs, to compare ckptfs with."""
    yield from _fresh_directory(_tmpfs_root)


def _fresh_directory(parent: Path) -> Iterator[Path]:
    path = parent / f"d{next(_numbers)}"
    path.mkdir()
    # other users need access, whatever the umask is
    path.chmod(0o755)
    yield path
    end_children()
    # rm, not rmtree: some tests leave paths longer than PATH_MAX.
    done = subprocess.run(
        ["rm", "-rf", str(path)], capture_output=True, text=True, timeout=DEADLINE_S, check=False
    )
    assert not os.path.lexists(path), f"rm -rf {path}: {done.stderr[-2000:]}"


@pytest.fixture
def disk(tmp_path: Path) -> Disk:
    """A directory that serves as the object store."""
    return Disk(tmp_path)


@pytest.fixture
def _forced_cuts(monkeypatch):
    """Publishers in this process wait for no pause, as when RAM is full. So the store can get half a save."""
    from replicator.writeback.cutting.cuts import CutChoice, Cuts

    monkeypatch.setattr(Cuts, "_choose_by", lambda self, name, signs: CutChoice(is_forced=True))
