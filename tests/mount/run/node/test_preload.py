"""`ckptfs run` preloads the library of the direct lane for a user without root, and that breaks no program."""

import shutil
import subprocess
from pathlib import Path

import pytest

from fs.fuse.library import LIBRARY
from tests.mount.run.node.test_containers import MAPPED_ROOT
from tests.mount.run.node.test_containers import account as account

pytestmark = pytest.mark.mount

RUN = "ckptfs run --size 256MiB"
USERS_OF_LIBRARY = f"grep -ls {LIBRARY.name} /proc/[0-9]*/maps | sed s/maps/comm/ | xargs -r cat 2> /dev/null || true"


def build(account, name: str = "program", compiler: str = "cc") -> None:
    source, program = Path(__file__).with_name("busy_program.c"), account.base / "env/bin" / name
    subprocess.run([*compiler.split(), "-fPIC", "-pthread", "-o", program, source], check=True)
    program.chmod(0o755)


def test_programs_and_containers_work_as_without_the_library(account):
    build(account)
    build(account, "static", "cc -static")
    job = f"""program; static; echo ${{LD_PRELOAD%%:*}}
        {MAPPED_ROOT} sh -ec 'mount -t tmpfs none ../source; program; printenv LD_PRELOAD'"""
    output = account.run(f"export LD_PRELOAD=libm.so.6; $JOB; {RUN} --over . -- $JOB", job).split()
    others = ["plain", "libm.so.6"] * 2
    assert output == ["plain", *others, "direct", *others]


def test_each_task_has_the_library_unless_it_declines(account):
    build(account)
    job = """mkdir $PMI_RANK; cd $PMI_RANK; echo $PMI_RANK $(program) ${LD_PRELOAD##*/} > result
        until [ -s ../0/result -a -s ../1/result ]; do sleep 0.05; done"""
    line = f"""export MPI_LOCALNRANKS=2 PMI_SIZE=2; PMI_RANK=0 {RUN} --over . -- $JOB &
        PMI_RANK=1 {RUN} --over . --no-preload -- $JOB; wait $!; cat */result"""
    assert account.run(line, job).splitlines()[-2:] == [f"0 direct {LIBRARY.name}", "1 plain"]


@pytest.mark.long
@pytest.mark.parametrize(
    ("compiler", "variables"),
    [
        ("musl-gcc", ""),
        ("cc -O2 -D_FORTIFY_SOURCE=2 -D_FILE_OFFSET_BITS=64", ""),
        ("cc -fsanitize=address", ""),
        ("cc -fsanitize=address", "ASAN_OPTIONS=detect_leaks=0"),
        ("cc -fsanitize=address -static-libasan", ""),
        ("cc -Wl,--no-as-needed -l:libjemalloc.so.2", ""),
        ("cc", "LD_PRELOAD=libjemalloc.so.2:$LD_PRELOAD"),
        ("cc", "LD_PRELOAD=$LD_PRELOAD:libjemalloc.so.2"),
    ],
)
def test_other_runtimes_use_the_lane(account, compiler, variables):
    build(account, compiler=compiler)
    job = f"{variables} setarch -R program"  # older ASan can crash with random addresses
    assert account.run(f"$JOB; {RUN} --over . -- $JOB", job) == "plain\ndirect\n"


@pytest.mark.long
def test_set_uid_program_ignores_the_library(account):
    Path(shutil.copy("/usr/bin/id", account.base / "env/bin")).chmod(0o4755)
    line = f'id -u; {RUN} --durable "$PWD" --mountpoint ../mnt -- id -u'
    assert account.run(line) == "0\n0\n"


@pytest.mark.long
def test_installation_without_the_library_works(account):
    build(account)
    link = next(account.base.glob("env/lib/*/site-packages/ckptfs")) / "fs"
    link.unlink()
    shutil.copytree(LIBRARY.parents[1], link, ignore=shutil.ignore_patterns("*.so"))
    line = f"{RUN} --over . -- $JOB; ckptfs doctor --json | grep -c '{LIBRARY.name} is missing'"
    assert account.run(line, "program; echo $LD_PRELOAD$_CKPTFS_ARENA") == "plain\n\n1\n"


@pytest.mark.long
def test_later_jobs_are_not_misled_by_inherited_variables(account):
    """The second mount has another arena. The kernel usually gives it the device number of the first."""
    build(account)
    line = f"""{RUN} --over . -- sh -c 'export -p' > /dev/shm/variables; . /dev/shm/variables
        program; cd ../mnt; {RUN} --over . -- $JOB
        {RUN} --over . --no-preload -- sh -c 'program; echo $LD_PRELOAD$_CKPTFS_ARENA$ASAN_OPTIONS'"""
    job = f"""program; (. /dev/shm/variables; program); echo $LD_PRELOAD | grep -o {LIBRARY.name}
        ({USERS_OF_LIBRARY}) | grep -vx -e sh -e grep -e sed -e xargs || true"""
    assert account.run(line, job).split() == ["plain", "direct", "plain", LIBRARY.name, "plain"]


@pytest.mark.long
def test_nested_job_gets_its_own_arena_and_a_bare_one_none(account):
    build(account)
    job = f"""{RUN} --over ../mnt -- sh -c 'program; cd ../mnt; program'
        {RUN} --over ../mnt -- pdsh -c 'echo "[$LD_PRELOAD]"' 2> /dev/null"""
    (account.base / "env/bin/pdsh").symlink_to("/bin/sh")
    assert account.run(f"{RUN} --over . -- $JOB", job).split() == ["plain", "direct", "[]"]
