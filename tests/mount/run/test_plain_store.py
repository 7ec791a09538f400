"""A user runs the same scripts directly and through `ckptfs run`. Both directories then look the same, to all."""

import os
import stat
import struct
import subprocess

import pytest

from fs.storage.base import HIDDEN
from fs.storage.directory.acls import ACCESS_ACL, DEFAULT_ACL, read_acl
from fs.storage.directory.store import DirectoryStore
from replicator.saves.history.archive import read_history
from tests.mount.test_lifecycle import readable_python
from tests.support.harness import DROP_OTHER_MOUNTS, Mount
from tests.support.waiting import PROGRAM_S

pytestmark = pytest.mark.mount

ME, COLLEAGUE, GUEST, PROJECT, TEAM = 4001, 4002, 4003, 4100, 4101
YEAR_2021_S = 1_609_459_200
# u::rwx, u:GUEST:rwx, g::r-x, m::rwx, o::---
ENTRIES = (1, 7, -1), (2, 7, GUEST), (4, 5, -1), (16, 7, -1), (32, 0, -1)
ACL = struct.pack("<I", 2) + b"".join(struct.pack("<HHi", *entry) for entry in ENTRIES)

EARLIER = f"""
mkdir step_1 step_2 empty emptied removed acl acl_moved team; mkdir -m 700 closed
chgrp {TEAM} team; chmod 2770 team
for name in step_1/w step_2/w closed/f emptied/f private start.sh train.log; do echo $name > $name; done
echo own > own; chgrp {ME} own; chmod 600 private; chmod 755 start.sh; ln -s step_2 latest; ln -s /nowhere dangling
touch -d 2020-01-01 step_1/w step_1; touch -d 2020-01-02 step_2/w step_2 closed private
"""
FIRST = """
readlink latest dangling; stat -c '%n %a' . *; stat -c '%n %Y' step_* step_*/w
mkdir step_3.tmp best acl/new team/new; yes | head -c 9000000 > step_3.tmp/w; ln step_3.tmp/w best/w
for name in acl/f acl/new/f team/f team/new/f closed/g acl/secret; do echo $name > $name; done
cat best/w > acl/large; chmod 600 acl/secret; echo more >> train.log; echo new > own
upload
mv step_3.tmp step_3; ln -sfn step_3 latest; ln acl/f acl/g; mv private private.old; mv closed closed.old
mv acl_moved acl_renamed; rm emptied/f; rmdir removed; chmod 444 team/f; cp -a step_1 copied
upload
touch -d 2020-01-03 step_3; touch -d 2020-01-04 acl/large
"""
BETWEEN = "chmod 600 team/new/f; chmod 700 best"
SECOND = """
readlink latest; stat -c '%n %a' * */*; stat -c '%n %Y' step_*
mv team/new/f team/new/g; mv team/f team/h; mv team group; ln -sfn step_1 latest; echo last >> train.log
"""
LOOK = f"""
for right in readable writable; do find . -name {HIDDEN} -prune -o -$right -print 2>&1 | sort; done
! grep -rqs closed/ .
"""


class UserSite:
    """A filesystem in *base*, and users without root."""

    def __init__(self, base, filesystem):
        self.base, self.shared = base, base / "shared"
        self.python, self.libraries = readable_python(base)
        mount = {
            "ext4": "mkfs.ext4 -q -I256 image 200M; mount -o loop image shared",
            "whole seconds": "mkfs.ext4 -q -I128 image 200M; mount -o loop image shared",
            "no xattrs": "mount -t ramfs none shared",
        }[filesystem]
        script = f"""mkdir shared ram; {mount}; mount -t tmpfs none ram; mknod -m 666 ram/fuse c 10 229
            cp /etc/passwd ram; for id in {ME} {COLLEAGUE}; do echo u$id:x:$id:$id::/:/bin/sh >> ram/passwd; done
            install -d -o {ME} -g {PROJECT} -m 2775 shared/direct shared/store"""
        subprocess.run(["sh", "-ec", script], cwd=base, check=True, capture_output=True)

    def run(self, directory, script, user=ME, mountpoint=None, prefix=()):
        """Returns the output of a script. With a *mountpoint*, it runs in a job whose store is *directory*."""
        ram, ckptfs = self.base / "ram", f"{self.python} -m mount.launcher"
        upload = f"{ckptfs} wait . > /dev/null" if mountpoint else ":"
        words = ["sh", "-ec", f"upload() {{ {upload}; }}; cd {mountpoint or directory}\n{script}"]
        if mountpoint:
            options = ["--size", "256MiB", "--durable", directory, "--mountpoint", mountpoint]
            words = [*ckptfs.split(), "run", *options, "--", *words]
        groups = "--clear-groups" if user == GUEST else f"--groups {PROJECT},{TEAM}"
        enter = f"""{DROP_OTHER_MOUNTS}
            mount --bind {ram}/fuse /dev/fuse; mount --bind {ram}/passwd /etc/passwd; umask 022
            exec setpriv --reuid {user} --regid {user} {groups} "$@" """
        env = {
            "PATH": os.environ["PATH"],
            "PYTHONPATH": self.libraries,
            "CKPTFS_RUN_DIR": ram / f"run-{user}",
        }
        command = ["unshare", "--mount", "sh", "-ec", enter, "-", *prefix, *words]
        done = subprocess.run(
            command,
            env=env,
            cwd="/",
            capture_output=True,
            text=True,
            timeout=PROGRAM_S,
            check=False,
        )
        assert done.returncode == 0, done.stderr
        return done.stdout


@pytest.fixture
def base(_nothing_left):
    machine = Mount.prepare()
    yield machine.base
    machine.close()


def tree_of(top):
    """Returns all that a user can see of each file. Times count if a script has set them."""
    tree = {}
    for path in top.rglob("*"):
        if HIDDEN not in path.parts:
            status = path.lstat()
            contents = (
                os.readlink(path)
                if path.is_symlink()
                else path.is_file() and hash(path.read_bytes())
            )
            tree[str(path.relative_to(top))] = (
                *(stat.filemode(status.st_mode), status.st_uid, status.st_gid, status.st_nlink),
                *(min(status.st_mtime, YEAR_2021_S), contents),
                *(read_acl(bytes(path), name).hex() for name in (ACCESS_ACL, DEFAULT_ACL)),
            )
    return tree


@pytest.mark.parametrize(
    ("filesystem", "covers_store"),
    [
        ("whole seconds", True),
        pytest.param("ext4", False, marks=pytest.mark.long),
        pytest.param("no xattrs", False, marks=pytest.mark.long),
        pytest.param("no xattrs", True, marks=pytest.mark.long),
    ],
)
def test_store_looks_as_if_the_job_had_written_there(base, filesystem, covers_store):
    site = UserSite(base, filesystem)
    direct, store = site.shared / "direct", site.shared / "store"
    mountpoint = store if covers_store else base / "ram/mnt"
    for top in (direct, store):
        site.run(top, EARLIER)
        for name in ("acl", "acl_moved") if filesystem != "no xattrs" else ():
            for kind in (ACCESS_ACL, DEFAULT_ACL):
                os.setxattr(top / name, kind, ACL)
    with open(store / "train.log") as followed:
        for script, where in ((FIRST, mountpoint), (BETWEEN, None), (SECOND, mountpoint)):
            assert site.run(store, script, mountpoint=where) == site.run(direct, script)
            assert tree_of(store) == tree_of(direct)
        assert followed.read() == "train.log\nmore\nlast\n"
    for user in (COLLEAGUE, GUEST):
        assert site.run(store, LOOK, user) == site.run(direct, LOOK, user)


@pytest.mark.long
@pytest.mark.parametrize("filesystem", ["ext4", "no xattrs"])
def test_colleague_copies_and_continues_a_run(base, filesystem):
    site = UserSite(base, filesystem)
    store = site.shared / "store"
    save = "umask 007; mkdir step_{0}; echo {0} > step_{0}/model.pt; ln -sfn step_{0} latest"
    site.run(store, save.format(1), mountpoint=store)
    site.run(store, f"du -s .; cp -r . {base}/ram/copy", COLLEAGUE)
    script = f"cat latest/model.pt; {save.format(2)}; upload; rm -r step_1"
    assert site.run(store, script, COLLEAGUE, store) == "1\n"
    assert site.run(store, "ls; cat latest/model.pt") == "latest\nstep_2\n2\n"
    runs = read_history(DirectoryStore(str(store))).runs.values()
    assert sorted(save.step for run in runs for save in run.saves) == [1, 2]
    assert not list(store.rglob("*conflict*"))


def test_user_works_on_a_login_node_during_the_job(base):
    site = UserSite(base, "no xattrs")
    store, login = site.shared / "store", site.shared / "direct"
    script = f"""echo 1 | tee old notes both; upload
        rm {login}/old; echo 22 | tee {login}/notes {login}/both; echo 333 > both"""
    subprocess.run(["mount", "--bind", store, login], check=True)
    try:
        site.run(store, script, mountpoint=store)
    finally:
        subprocess.run(["umount", login], check=True)
    found = site.run(store, "ls; cat notes both .both.conflict-*")
    assert found.split() == ["both", "notes", "22", "333", "22"]


def test_job_destroys_nothing_that_a_colleague_protects(base):
    site = UserSite(base, "no xattrs")
    store = site.shared / "store"
    theirs = """mkdir eval; for name in eval/score result replaced shared; do echo theirs > $name; done
        chmod g+w shared; umask 077; mkdir closed; touch closed/f secret"""
    site.run(store, theirs, COLLEAGUE)
    script = """ls -l > /dev/null; cat secret closed/f 2>&1 | grep -c denied; ! rm -r eval
        ! echo mine > result; for name in shared new; do echo mine > $name; done; mv new replaced"""
    assert site.run(store, script, mountpoint=store) == "2\n"
    look = "cat eval/score result shared replaced"
    assert site.run(store, look).split() == ["theirs"] * 2 + ["mine"] * 2
    listing = f"""from fs.storage.directory.store import DirectoryStore
print(*(found.key for found in DirectoryStore("{store}").list("", deep=True).objects))"""
    assert "closed/ eval/ eval/score" in site.run(store, f"{site.python} -c '{listing}'")
