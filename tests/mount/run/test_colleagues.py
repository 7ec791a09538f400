"""Two users without root share a directory. The bare directory says what each of them may do."""

import os
import stat
import struct

import pytest

from fs.storage.base import HIDDEN
from fs.storage.directory.acls import ACCESS_ACL, DEFAULT_ACL
from tests.mount.run.test_plain_store import COLLEAGUE, GUEST, ME, PROJECT, UserSite
from tests.support.harness import Mount

pytestmark = pytest.mark.mount


def acl_for(*users):
    """Returns u::rwx, u:USER:rwx, g::---, m::rwx, o::---."""
    entries = (1, 7, -1), *((2, 7, user) for user in users), (4, 0, -1), (16, 7, -1), (32, 0, -1)
    return struct.pack("<I", 2) + b"".join(struct.pack("<HHi", *entry) for entry in entries)


THEIRS = """mkdir closed closed/sub again; mkdir -m 1777 sticky; mkdir -m 775 open
for name in notes moved removed shared closed/f sticky/f open/f; do echo theirs > $name; done
chmod g+w shared"""
DENIED = (
    "echo x > notes",
    "echo x >> notes",
    "truncate -s 0 notes",
    "touch notes",
    "touch -d 2001-01-01 shared",
    "chmod 666 shared",
    "chmod 777 open",
    "rm -f closed/f",
    "rmdir closed/sub",
    "mv closed/f f",
    "touch new; mv new closed/new",
    "touch closed/new",
    "mkdir closed/new",
    "ln -s f closed/new",
    "mv closed open/closed",
    "rm -f sticky/f",
    "mv sticky/f sticky/g",
    "touch new; mv new sticky/f",
    "mv moved renamed; echo x > renamed",
)
GRANTED = (
    "touch shared; echo x > shared",
    "rm -f removed; echo x > removed; echo y >> removed; chmod 600 removed",
    # the name of a closed directory is free only after the upload
    "rmdir again; mkdir again 2> /dev/null || { upload; mkdir again; }; touch again/f",
    "touch sticky/mine; upload; chmod 600 sticky/mine; rm sticky/mine",
    "rm -f open/f; touch open/g",
)


@pytest.fixture
def site(_nothing_left):
    machine = Mount.prepare()
    yield UserSite(machine.base, "ext4")
    machine.close()


@pytest.mark.long
def test_job_may_do_what_the_bare_directory_permits(site):
    direct, store = site.shared / "direct", site.shared / "store"
    script = "set +e\n" + "\n".join(
        f"(set -e; {call}) 2>&1 | grep -o 'Permission denied\\|not permitted' || echo ok"
        for call in (*DENIED, *GRANTED)
    )
    for top in (direct, store):
        site.run(top, THEIRS, COLLEAGUE)
    bare = site.run(direct, script).splitlines()
    assert [result == "ok" for result in bare] == [False] * len(DENIED) + [True] * len(GRANTED)
    assert site.run(store, script, mountpoint=store).splitlines() == bare
    look = f"find . -name {HIDDEN} -prune -o -type f -printf '%p %m %s\\n' | sort"
    assert site.run(store, look) == site.run(direct, look)


@pytest.mark.long
@pytest.mark.parametrize("kind", ["770", "777", "default ACL", "opened later"])
def test_colleagues_take_turns_at_one_run(site, kind):
    store = site.shared / "store"
    os.chown(store, ME, PROJECT if kind != "default ACL" else ME)
    store.chmod({"770": 0o770, "777": 0o777}.get(kind, 0o700))
    if kind == "default ACL":
        os.setxattr(store, ACCESS_ACL, acl_for(COLLEAGUE))
        os.setxattr(store, DEFAULT_ACL, acl_for(ME, COLLEAGUE))
    save = "cat last.pt; echo {0} > last.pt; mkdir step_{0}; echo {0} > step_{0}/model.pt"
    site.run(store, "echo 0 > last.pt", mountpoint=store if kind == "opened later" else None)
    site.run(store, "chmod 660 last.pt")
    if kind != "default ACL":
        os.chown(store / "last.pt", ME, PROJECT)
    if kind == "opened later":
        store.chmod(0o770)
        site.run(store, "true", mountpoint=store)
    for step, user in enumerate((COLLEAGUE, ME, COLLEAGUE)):
        assert site.run(store, save.format(step + 1), user, store) == f"{step}\n"
    assert site.run(store, "cat last.pt") == "3\n"
    assert stat.S_IMODE((store / "last.pt").stat().st_mode) == 0o660
    assert not list(store.rglob("*conflict*"))
    site.run("/", f"test ! -r {store}/last.pt", GUEST)
    for path in (store, store / HIDDEN):
        may_write = site.run("/", f"test -w {path} && echo yes || echo no", GUEST)
        assert (may_write == "yes\n") == (kind == "777")


def test_overwrite_fails_if_no_upload_could_replace_it(site):
    store = site.shared / "store"
    site.run(store, "mkdir closed; umask 0; echo 1 | tee closed/last.pt closed/a.log", COLLEAGUE)
    script = "(echo 2 > closed/last.pt) 2>&1 | grep -c denied; echo 2 >> closed/a.log"
    assert site.run(store, script, mountpoint=store) == "1\n"
    assert site.run(store, "cat closed/last.pt closed/a.log").split() == ["1", "1", "2"]


def test_private_directory_named_like_the_hidden_one_stays_so(site):
    store = site.shared / "store"
    site.run(store, "mkdir -m 700 private; echo secret > private/f")
    site.run(store, f"mv private {HIDDEN}", COLLEAGUE)
    check = (
        f"from fs.storage.directory.store import DirectoryStore; DirectoryStore('{store}').check()"
    )
    site.run(store, f'{site.python} -c "{check}"')
    site.run(store, f"test ! -r {HIDDEN}/f", COLLEAGUE)


def test_job_ends_beside_a_checkpoint_that_it_cannot_read(site):
    store = site.shared / "store"
    site.run(store, "mkdir -m 700 step_1; echo 1 > step_1/model.pt", COLLEAGUE, store)
    site.run(store, "mkdir step_2; echo 2 > step_2/model.pt", mountpoint=store)
    assert site.run(store, "cat step_2/model.pt") == "2\n"
    assert site.run(store, "cat step_1/model.pt", COLLEAGUE) == "1\n"


TORN_THIRD_SAVE = """
import os, pathlib, pickle, subprocess
for step in 1, 2, 3:
    os.makedirs(f"step_{step}", exist_ok=True)
    file = open(f"step_{step}/model.pt", "wb")
    data = pickle.dumps(bytes(2_000_000))
    file.write(data[: 1_000_000 if step == 3 else None])
    file.flush()
    if step == 3:
        os.kill(os.getpid(), 9)
    file.close()
    subprocess.run(["sh", "-c", os.environ["UPLOAD"]], check=True)
"""


@pytest.mark.long
@pytest.mark.parametrize("closed", ["step_3/eval", "step_4"])
def test_recovery_leaves_a_directory_that_it_cannot_read(site, closed):
    store = site.shared / "store"
    theirs = f"mkdir -m 775 step_3; mkdir -m 700 {closed}; echo theirs > {closed}/model.pt"
    site.run(store, theirs, COLLEAGUE)
    upload = f"UPLOAD='{site.python} -m mount.launcher wait .'"
    script = f"{upload} {site.python} -c '{TORN_THIRD_SAVE}' || cat step_2/model.pt > /dev/null"
    site.run(store, script, mountpoint=store)
    assert site.run(store, f"cat {closed}/model.pt", COLLEAGUE) == "theirs\n"
    assert (store / "step_2/model.pt").exists() and not (store / "step_3/model.pt").exists()
