"""Tests that the commands in the documents exist, and that they succeed with real mounts and a real etcd."""

import os
import re
import shlex
import shutil
import subprocess
from collections.abc import Callable, Iterator
from pathlib import Path

import click
import pytest

from docs import make_chart, make_commands, make_tiers_svg
from mount.cli.cluster import make_authority, make_node
from mount.cli.main import cli
from tests.docs.blocks import Block, blocks_of
from tests.frameworks.lib import ENVIRONMENT, need_command
from tests.support import harness
from tests.support.forking import shell_commands
from tests.support.harness import REPO_ROOT, Mount
from tests.support.services.etcd import EtcdCluster
from tests.support.waiting import PROGRAM_S, wait_until

PAGES = [REPO_ROOT / "README.md", *sorted((REPO_ROOT / "docs").rglob("*.md"))]
_INLINE = re.compile(r"`(ckptfs [a-z][^`]*)`")


def name_of(page: Path) -> str:
    return str(page.relative_to(REPO_ROOT))


def invocations(text: str) -> Iterator[list[str]]:
    """Yields the arguments of each call of ckptfs in a command line."""
    for part in re.split(r"[|;&]+|\$\(|\)", text):
        lexer = shlex.shlex(part, posix=True, punctuation_chars=False)
        lexer.whitespace_split = True
        lexer.commenters = "#"
        try:
            words = list(lexer)
        except ValueError:
            continue
        if words[:1] == ["srun"] and "ckptfs" in words:
            words = words[words.index("ckptfs") :]
        if words[:1] == ["ckptfs"] and not "".join(words[1:2]).startswith(
            "/"
        ):  # otherwise a line of fstab
            yield words[1:]


def check_options(words: list[str], where: str) -> None:
    """Checks that ckptfs has this command with these options."""
    command: click.Command = cli
    while isinstance(command, click.Group) and words and not words[0].startswith("-"):
        found = command.get_command(click.Context(command), words[0])
        assert found is not None, f"{where}: ckptfs has no command {words[0]!r}"
        command, words = found, words[1:]
    known = {"--help", "-h", "--version"}
    known |= {option for each in command.params for option in (*each.opts, *each.secondary_opts)}
    if command.name == "run":  # it passes options on to `ckptfs mount`
        own = words[: words.index("--")] if "--" in words else words
        check_options(["mount", *(word for word in own if word not in known)], where)
        return
    for word in words:
        option = word.partition("=")[0]
        if option.startswith("-") and not re.fullmatch(r"-\d+", option):
            assert option in known, f"{where}: {command.name} has no option {option}"


@pytest.mark.parametrize("page", PAGES, ids=name_of)
def test_every_command_and_option_exists(page: Path) -> None:
    for block in blocks_of(page):
        for line in block.commands:
            for words in invocations(line):
                check_options(words, f"{name_of(page)}:{block.line}")
    for inline in _INLINE.findall(page.read_text().replace("\n", " ")):
        for words in invocations(inline):
            check_options(
                [word for word in words if not word.isupper()], f"{name_of(page)}: {inline}"
            )


def anchors_of(page: Path) -> set[str]:
    """Returns the anchors that GitHub creates for the headings of a page."""
    headings = re.findall(r"^#+ (.*)$", page.read_text(), re.MULTILINE)
    return {re.sub(r"[^\w\- ]", "", each.lower()).replace(" ", "-") for each in headings}


def test_link_targets_exist() -> None:
    for page in PAGES:
        for target, anchor in re.findall(
            r"\]\((?!https?:)([^)#]*)(?:#([^)]*))?\)", page.read_text()
        ):
            linked = page.parent / target if target else page
            assert linked.exists(), f"{name_of(page)} links to {target}, which does not exist"
            known = not anchor or anchor in anchors_of(linked)
            assert known, f"{name_of(page)} links to {target}#{anchor}, which does not exist"


def test_pages_that_messages_alerts_and_the_chart_name_exist() -> None:
    suffixes = (".py", ".sh", ".c", ".yaml", ".tpl", ".toml", ".service", ".txt", "")
    named = {
        (name_of(path), page, anchor)
        for folder in ("fs", "replicator", "mount", "examples", "tests")
        for path in (REPO_ROOT / folder).rglob("*")
        if path.is_file() and path.suffix in suffixes
        for page, anchor in re.findall(
            r"(?<![\w.]/)(docs/[\w/-]+\.md)(?:#([\w-]+))?", path.read_text(errors="replace")
        )
    }
    assert {source for source, *_ in named} >= {
        "mount/doctor/etcd.py",
        "examples/monitoring/alerts.yaml",
        "examples/deploy/helm/values.yaml",
    }
    for source, page, anchor in named:
        assert (REPO_ROOT / page).exists(), f"{source} names {page}"
        assert not anchor or anchor in anchors_of(REPO_ROOT / page), f"{source}: #{anchor}"


@pytest.mark.parametrize(("index", "pages"), [(".", "docs/*.md"), ("docs/internals", "*.md")])
def test_each_readme_links_to_all_its_pages(index: str, pages: str) -> None:
    folder = REPO_ROOT / index
    linked = re.findall(r"\]\(([^)]+)\)", (folder / "README.md").read_text())
    assert {str(page.relative_to(folder)) for page in folder.glob(pages)} <= {"README.md", *linked}


def test_help_and_readme_offer_both_ways_in() -> None:
    for start in ("ckptfs mount /ckpt", "--durable s3://", "ckptfs run --over"):
        assert start in str(cli.help) and start in PAGES[0].read_text()


def test_the_page_has_each_row_of_the_chart() -> None:
    table = make_chart.read_table((REPO_ROOT / "docs/benchmarks.md").read_text(), "job_costs")
    for row in make_chart.JOB_ROWS:
        assert [len(seconds) in (1, 3) for seconds in table[row].values()] == [True, True]


def test_all_rows_of_a_table_have_the_same_cells() -> None:
    """A pipe ends a cell even inside backticks."""
    for page in PAGES:
        text = re.sub(r"(?ms)^```.*?^```$", "", page.read_text())
        for table in re.findall(r"(?:^\|.*\n)+", text, re.MULTILINE):
            counts = {len(re.findall(r"(?<!\\)\|", line)) for line in table.splitlines()}
            assert len(counts) == 1, f"{name_of(page)}:\n{table}"


def test_explained_messages_exist_in_the_code() -> None:
    sources = "".join(
        path.read_text()
        for package in ("fs", "mount", "replicator")
        for path in (REPO_ROOT / package).rglob("*.py")
    )
    text = (REPO_ROOT / "docs/troubleshooting.md").read_text()
    first = text[text.index("## Mounting") : text.index("## Errors in your program")]
    quoted = re.findall(r"^\| `([^`]+)` \|", first, re.MULTILINE)
    assert len(quoted) > 10
    joining = text[text.index("## Joining and the quorum") : text.index("## Kubernetes")]
    quoted += re.findall(r"(?:^\||, or) `([^`]+)`", joining, re.MULTILINE)
    for message in quoted:
        assert message in sources, message


def test_tiers_picture_is_current() -> None:
    assert (REPO_ROOT / "docs/tiers.svg").read_text() == make_tiers_svg.svg()


def test_commands_page_is_current() -> None:
    assert make_commands.PAGE.read_text() == make_commands.page(), "run docs/make_commands.py"


# running the commands


class Reader:
    """Runs the commands of a page from top to bottom in the directory *work*. *base* replaces the root directory."""

    def __init__(self, base: Path, etcd: EtcdCluster | None, work: Path) -> None:
        self.base = base
        self.work = work
        paths = {
            "/etc/ckptfs": base / "etc",
            "/ckpt-b": base / "ckpt-b",
            "/ckpt": base / "ckpt",
            "/tier": base / "tier",
        }
        self.paths = {name: str(path) for name, path in paths.items()}
        for path in (base / "etc", base / "ckpt", base / "ckpt-b", base / "tier/run-7"):
            path.mkdir(parents=True)
        self.etcd = "" if etcd is None else etcd.url
        self.cluster = "reader"
        shim = base / "bin"
        shim.mkdir()
        # a mount is named after its path, which is too long here for the address of a socket
        named = 'if [ "$1" = mount ]; then set -- "$@" --name "$(basename "$2")"; fi'
        # other tests run at the same time, and nothing may listen outside of this machine
        own = f'--port 0 --listen 127.0.0.1 --state-dir "{base}/state/$(basename "$2")"'
        named += f'\ncase " $* " in *" --new-cluster "* | *" --join "* | *" --cluster auto "*) set -- "$@" {own};; esac'
        shell_commands.write_ckptfs(shim / "ckptfs", named)
        shell_commands.write_python(shim / "python")
        self.env = (
            os.environ
            | ENVIRONMENT
            | {
                "PATH": f"{shim}:{os.environ['PATH']}",
                "PYTHONPATH": str(REPO_ROOT),
                "CKPTFS_RUN_DIR": str(base / "run"),
                "CKPTFS_METRICS": "127.0.0.1:0",
                "HOME": str(base),
            }
        )
        (work / "examples").symlink_to(REPO_ROOT / "examples")

    def translate(self, line: str) -> str:
        """Replaces the paths and URLs of the document by those of this test."""
        line = line.replace("s3://my-bucket", "file:///tier").replace("--for 2s", "--for 0.1s")
        line = re.sub(
            r"etcds://etcd-1(?::2379)?(?:,[^\s/]+)*(?:/(\w+))?",
            lambda at: f"{self.etcd}/{self.cluster}{at[1] or ''}",
            line,
        )
        line = re.sub(
            r"(/etc/ckptfs|/ckpt-b|/ckpt|/tier)(?=[/\s\"')]|$)", lambda at: self.paths[at[1]], line
        )
        return line

    def run(self, block: Block) -> None:
        """Runs all commands of a block. Only the last one may fail, if the document allows it."""
        where = f"{name_of(block.path)}:{block.line}"
        for line in block.before:
            self._run(line, where, may_fail=False)
        for number, line in enumerate(block.commands, 1):
            is_last = number == len(block.commands)
            self._run(line, where, may_fail=bool(block.may_fail) and is_last)

    def _run(self, line: str, where: str, *, may_fail: bool) -> None:
        out = self.base / "output"
        with open(out, "wb") as stream:
            done = subprocess.run(
                ["bash", "-c", self.translate(line)],
                cwd=self.work,
                env=self.env,
                stdin=subprocess.DEVNULL,
                stdout=stream,
                stderr=stream,
                check=False,
                timeout=PROGRAM_S,
            )
        assert may_fail or done.returncode == 0, (
            f"{where}: {line!r} exited {done.returncode}\n{self.translate(line)}\n{out.read_text(errors='replace')}"
        )


@pytest.fixture
def base(own_etcd: Callable[..., EtcdCluster]) -> Iterator[Path]:
    """The directory of the mounts. Removes them before etcd stops, because they would wait for it."""
    mount = Mount.prepare()
    yield mount.base / "reader"
    for name in ("ckpt-b", "ckpt"):
        target = mount.base / "reader" / name
        if os.path.ismount(target):
            subprocess.run(["umount", "-l", target], check=False)
    for pid in harness.pids_carrying(str(mount.base / "reader")):
        harness.kill_pid(pid)
    wait_until(
        lambda: not harness.pids_carrying(str(mount.base / "reader")),
        "the end of its processes",
    )
    for line in reversed(Path("/proc/self/mounts").read_text().splitlines()):
        target = line.split()[1]
        if target.startswith(str(mount.base / "reader")):
            subprocess.run(["umount", "-l", target], check=False)
    mount.close()


RUN = [page for page in PAGES if any(not block.not_run for block in blocks_of(page))]


@pytest.mark.mount
@pytest.mark.services
@pytest.mark.frameworks
@pytest.mark.parametrize("page", RUN, ids=name_of)
def test_commands_of_a_page_succeed(
    page: Path, base: Path, own_etcd: Callable[..., EtcdCluster], tmp_path: Path
) -> None:
    for command in ("jq", "setfattr"):
        need_command(command)
    base.mkdir()
    etcd = None
    if "etcds://" in page.read_text():
        # pages that create certificates must use the authority that signed etcd's certificate
        make_authority(tmp_path / "certs", 1)
        etcd = own_etcd(1, make_node(tmp_path / "certs", "127.0.0.1", 1))
        shutil.copytree(tmp_path / "certs", tmp_path / "c")
    reader = Reader(base, etcd, tmp_path)
    if etcd is not None:
        shutil.copytree(tmp_path / "certs", base / "etc", dirs_exist_ok=True)
    reader.cluster = page.stem.lower()
    for block in blocks_of(page):
        if not block.not_run:
            reader.run(block)
