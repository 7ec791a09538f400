"""Three users try random modes, groups and ACLs. The bare directory says what a mount may grant, and an upload."""

import contextlib
import os
import random
import stat
import struct
import subprocess
from functools import partial

import pytest

from fs.storage.base import HIDDEN, OWNER_KEY
from fs.storage.directory import acls
from fs.storage.directory.acls import ACCESS_ACL, DEFAULT_ACL, read_acl
from fs.storage.directory.reach import Permissions, read_reach
from fs.storage.directory.store import DirectoryStore
from fs.storage.intents import INTENTS, Intent, NameChange, finish_intents
from fs.storage.manifests import write_record
from tests.cluster.conftest import NodeMaker
from tests.fs.posix.lib import in_child
from tests.fs.storage.test_directory import meta_of
from tests.mount.run.test_plain_store import COLLEAGUE, GUEST, ME, PROJECT, TEAM, UserSite
from tests.support.harness import Mount
from tests.support.waiting import wait_until

pytestmark = pytest.mark.mount

SEED = int(os.environ.get("CKPTFS_SEED", "1"))
ROUNDS = int(os.environ.get("CKPTFS_ROUNDS", "2"))
USERS = {ME: (PROJECT, TEAM), COLLEAGUE: (PROJECT,), GUEST: (TEAM,)}
GROUPS = (0, ME, PROJECT, TEAM)


def random_acl(rng, choices):
    users = sorted(rng.sample(sorted(USERS), rng.randrange(3)))
    groups = sorted(rng.sample((PROJECT, TEAM), rng.randrange(2)))
    entries = [(2, uid) for uid in users] + [(4, -1)] + [(8, gid) for gid in groups]
    packed = (
        struct.pack("<HHi", tag, rng.choice(choices), number)
        for tag, number in (*entries, (16, -1), (32, -1))
    )
    return struct.pack("<IHHi", 2, 1, max(choices), -1) + b"".join(packed)


def shuffle_rights(rng, path, owners=(0, *USERS), acl_share=0.4):
    choices = (0, 1, 5, 5, 5, 7, 7) if path.is_dir() else (0, 4, 4, 6)
    os.chown(path, rng.choice(owners), rng.choice(GROUPS))
    with contextlib.suppress(OSError):
        os.removexattr(path, ACCESS_ACL)
    special = rng.choice((0, 0, stat.S_ISGID, stat.S_ISVTX)) if path.is_dir() else 0
    path.chmod(special | max(choices) << 6 | rng.choice(choices) << 3 | rng.choice(choices))
    if rng.random() < acl_share:
        os.setxattr(path, ACCESS_ACL, random_acl(rng, choices))


def granted(top, names):
    """Returns (user, name, right) for all that the kernel permits below a directory."""

    def ask(uid):
        rights = os.R_OK, os.W_OK, os.X_OK
        return {(uid, name, one) for name in names for one in rights if os.access(top / name, one)}

    return {one for uid in USERS for one in in_child(partial(ask, uid), uid, groups=USERS[uid])}


def facts(path):
    status = path.stat()
    return status.st_uid, status.st_gid, oct(status.st_mode), read_acl(bytes(path), ACCESS_ACL)


def make_tree(rng, top, count):
    """Makes directories with files: those of other programs, and those of an earlier mount. Returns their names."""
    store, names = DirectoryStore(str(top)), []
    for number in range(count):
        folder, kind = f"d{number}", rng.choice(("plain", "object", "implicit"))
        if kind == "plain":
            (top / folder).mkdir()
        elif kind == "object":
            store.put(f"{folder}/", b"", meta_of(stat.S_IFDIR | 0o755, ME, PROJECT))
        store.put(f"{folder}/own", b"old", meta_of(stat.S_IFREG | 0o644, ME, PROJECT))
        (top / folder / "plain").write_bytes(b"old")
        names += folder, f"{folder}/own", f"{folder}/plain"
    for name in names:
        shuffle_rights(rng, top / name)
        if "/" not in name and rng.random() < 0.3:
            os.setxattr(top / name, DEFAULT_ACL, random_acl(rng, (0, 5, 7)))
    return names


@pytest.fixture
def base(_nothing_left):
    print(f"seed {SEED}")
    machine = Mount.prepare()
    yield machine.base
    machine.close()


@pytest.fixture(
    params=["alone", pytest.param("cluster", marks=[pytest.mark.services, pytest.mark.long])]
)
def mount_on(request, make_mount):
    """Mounts a store. In a cluster, the result is a node that does not upload."""

    def alone(store, *options):
        return make_mount(extra_args=("--durable", str(store), *options))

    def in_cluster(store, *options):
        cluster.options = "--durable", str(store)
        first = cluster.add("a", *options)
        first.cli("wait", str(first.path))
        return cluster.add("b")

    if request.param == "alone":
        yield alone
        return
    cluster = NodeMaker(request.getfixturevalue("_etcd"))
    yield in_cluster
    cluster.close()


def test_mount_and_upload_grant_no_more_than_the_store(base, mount_on):
    rng, store = random.Random(SEED), base / "store"
    store.mkdir()
    names = make_tree(rng, store, 40)
    mount, bare = mount_on(store), granted(store, names)
    shown = granted(mount.path, names)
    assert not shown - bare
    for _, name, right in (
        bare - shown
    ):  # only an ACL, or a directory without an object, costs rights
        has_acl = any(facts(store / one)[3] for one in (name, name.partition("/")[0]))
        assert has_acl or facts(mount.path / name.partition("/")[0])[0] == 0, (name, right)

    files = [name for name in names if "/" in name]
    before = {name: facts(store / name) for name in names}
    for text in (b"new", bytes(9 << 20)):
        for name in files if len(text) < 10 else files[:4]:
            (mount.path / name).write_bytes(text)
        mount.cli("wait", str(mount.path))
        assert {name: facts(store / name) for name in names} == before
    assert (store / files[-1]).read_bytes() == b"new"

    for name in files:
        os.utime(mount.path / name, (5, 5))
        (mount.path / name).rename(mount.path / f"{name}.old")
    mount.cli("wait", str(mount.path))
    assert [name for name in files if facts(store / f"{name}.old") != before[name]] == []


@pytest.mark.long
def test_file_that_is_overwritten_and_rotated_keeps_its_rights(base, mount_on):
    rng, store = random.Random(SEED), base / "store"
    store.mkdir()
    files = [name for name in make_tree(rng, store, 40) if "/" in name]
    mount, before = mount_on(store), {name: facts(store / name) for name in files}
    for name in files:
        (mount.path / name).write_bytes(b"new")
        (mount.path / name).rename(mount.path / f"{name}.old")
        if rng.random() < 0.5:
            (mount.path / name).write_bytes(b"next")
    mount.cli("wait", str(mount.path))
    assert {name: facts(store / f"{name}.old") for name in files} == before


@pytest.mark.parametrize("fate", ["stays", "removed", "replaced"])
def test_interrupted_upload_of_a_renamed_file_widens_nothing(tmp_path, fate):
    store, meta = DirectoryStore(str(tmp_path)), meta_of(stat.S_IFREG | 0o640, 0, 0)
    store.put(OWNER_KEY, b"", {})
    etag = store.put("last", b"old", meta)
    os.setxattr(tmp_path / "last", ACCESS_ACL, random_acl(random.Random(1), (4,)))
    (tmp_path / "last").chmod(0o640)
    before = facts(tmp_path / "last")
    changes = [
        NameChange("first", meta=meta, data=b"1"),
        NameChange("prev", meta=meta, data=b"new", predecessor=("last", etag)),
    ]
    write_record(store, f"{INTENTS}1.json", Intent.of((), changes, is_whole=True), 0o600)
    store.put("first", b"1", meta)
    if fate != "stays":
        store.delete("last")
    if fate == "replaced":
        store.put("last", b"other", meta)
    finish_intents(store, lambda: None)
    assert facts(tmp_path / "prev") == (before if fate == "stays" else (0, 0, "0o100600", b""))


def test_running_mount_follows_the_rights_in_its_store(base, mount_on):
    rng, store = random.Random(SEED), base / "store"
    store.mkdir()
    names = make_tree(rng, store, 20)
    mount = mount_on(store)
    for name in names:
        (mount.path / name).stat()
    with contextlib.ExitStack() as logs:
        for name in names:
            if "/" in name and rng.random() < 0.3:
                logs.enter_context(open(mount.path / name, "ab"))
            shuffle_rights(rng, store / name)
            if rng.random() < 0.3:  # chmod a-w
                (store / name).chmod((store / name).stat().st_mode & ~0o222)
        before = {name: facts(store / name) for name in names}
        bare = granted(store, names)
        wait_until(lambda: granted(mount.path, names) <= bare, "the new rights", 0.5)
    mount.cli("wait", str(mount.path))
    assert {name: facts(store / name) for name in names} == before


def test_overwrite_keeps_what_a_user_has_just_set(base, make_mount):
    rng, store = random.Random(SEED), base / "store"
    store.mkdir()
    names = make_tree(rng, store, 40)
    mount = make_mount(extra_args=("--durable", str(store)))
    files = [name for name in names if "/" in name]
    for name in files:
        (mount.path / name).write_bytes(b"1") if rng.random() < 0.5 else (mount.path / name).stat()
    mount.cli("wait", str(mount.path))
    for name in files:
        shuffle_rights(rng, store / name)
    before = {name: facts(store / name) for name in files}
    for name in files:
        (mount.path / name).write_bytes(b"2")
    mount.cli("wait", str(mount.path))
    assert {name: facts(store / name) for name in files} == before


def test_root_admits_nobody_whom_the_store_keeps_out(base):
    rng, names = random.Random(SEED), []
    (base / "bare").mkdir()
    (base / "shown").mkdir()
    for number in range(1500):
        (store := base / f"bare/{number}/parent/store").mkdir(parents=True)
        for path in (store, *store.parents[:2]):
            if rng.random() < 0.6:
                shuffle_rights(rng, path)
        reach, mode = read_reach(str(store)), rng.choice((0o755, 0o755, 0o1777, 0o2775))
        if reach.top.uid in USERS and rng.random() < 0.5:
            reach = reach._replace(owner_groups=(reach.top.uid, *USERS[reach.top.uid]))
        root = Permissions(0, rng.choice(GROUPS) if mode & stat.S_ISGID else 0, mode)
        root = reach.close(root, may_own=True, may_regroup=not mode & stat.S_ISGID)
        (shown := base / f"shown/{number}/parent/store").mkdir(parents=True)
        os.chown(shown, root.uid, root.gid)
        shown.chmod(root.mode)
        names.append(f"{number}/parent/store")
    shown, bare = granted(base / "shown", names), granted(base / "bare", names)
    assert not shown - bare and len(shown) > len(bare) / 2


@pytest.mark.parametrize(
    ("owner", "options", "admitted"),
    [
        (ME, (), {ME}),
        (ME, ("--mode", "1777"), {ME}),
        (0, (), set()),
        (0, ("--mode", "1777"), set(USERS)),
    ],
)
def test_mode_opens_only_the_directories_of_root(base, make_mount, owner, options, admitted):
    (store := base / "home/store").mkdir(parents=True)
    (store / "model.pt").touch()
    for path in (store, store.parent):
        os.chown(path, owner, owner)
    store.parent.chmod(0o700)
    mount = make_mount(extra_args=("--durable", str(store), *options))
    assert {uid for uid, _, _ in granted(mount.path, ["model.pt"])} == admitted


@pytest.mark.long
def test_root_follows_the_store_on_each_node(base, mount_on):
    (store := base / "store").mkdir()
    (store / "model.pt").touch()
    os.chown(store, ME, ME)
    mount = mount_on(store)
    assert len(granted(mount.path, ["model.pt"])) == len(USERS)
    store.chmod(0o700)
    wait_until(lambda: len(granted(mount.path, ["model.pt"])) == 1, "the closed root", 0.5)


@pytest.mark.parametrize("is_container", [False, True])
def test_job_without_root_widens_no_file(base, is_container):
    rng, site = random.Random(SEED), UserSite(base, "ext4")
    store, files = site.shared / "store", []
    for number in range(30):
        (folder := store / f"d{number}").mkdir()
        shuffle_rights(rng, folder, (ME,))
        if rng.random() < 0.3:
            os.setxattr(folder, DEFAULT_ACL, random_acl(rng, (0, 5, 7)))
        for name in ("last.pt", "notes"):
            (folder / name).write_text("old")
            shuffle_rights(rng, folder / name, (ME,))
            files.append(f"d{number}/{name}")
    bare, before = granted(store, files), {name: facts(store / name) for name in files}
    script = "for text in one two; do for name in d*/*; do echo $text > $name; done; upload; done"
    container = "unshare --user --map-current-user --mount".split() if is_container else ()
    site.run(store, script, mountpoint=store, prefix=container)
    assert {(store / name).read_text() for name in files} == {"two\n"}
    assert not granted(store, files) - bare
    for name in files:
        _, gid, _, acl = before[name]
        can_be_kept = gid == ME and not acl if is_container else gid != 0
        assert facts(store / name) == before[name] or not can_be_kept, name
    assert sorted(os.listdir(store)) == sorted([HIDDEN, *(f"d{number}" for number in range(30))])


RENAMES = (
    "mv $name $name.new",
    "mv $name $name.new; echo next > $name",
    "echo wide > $name.new; mv $name $name.new",
    "mkdir -m 711 $name.d; echo 1 > $name.d/other; mv $name $name.d/${name#*/}.new",
    "ln $name $name.new; rm $name",
    "exec 5>> $name; mv $name $name.new; exec 5>&-",
)


@pytest.mark.long
@pytest.mark.parametrize("is_container", [False, True])
def test_job_without_root_widens_no_file_that_it_renames(base, is_container):
    rng, site = random.Random(SEED), UserSite(base, "ext4")
    store, script, moved = site.shared / "store", [], {}
    for number in range(4 * len(RENAMES)):
        (folder := store / f"d{number}").mkdir()
        shuffle_rights(rng, folder, (ME,))
        if rng.random() < 0.3:
            os.setxattr(folder, DEFAULT_ACL, random_acl(rng, (0, 5, 7)))
        for name in (f"d{number}/last.pt", f"d{number}/notes"):
            (store / name).write_text("old")
            shuffle_rights(rng, store / name, (ME,))
            rename = RENAMES[number % len(RENAMES)]
            size = 9_000_000 if number < len(RENAMES) and name.endswith(".pt") else 4
            script.append(f"name={name}; yes new | head -c {size} > $name; {rename}")
            inside = f".d/{name.partition('/')[2]}" if "mkdir" in rename else ""
            moved[f"{name}{inside}.new"] = name
    bare = granted(store, moved.values())
    before = {name: facts(store / name) for name in moved.values()}
    container = "unshare --user --map-current-user --mount".split() if is_container else ()
    site.run(store, "\n".join(script), mountpoint=store, prefix=container)
    assert {(store / name).read_text()[:4] for name in moved} == {"new\n"}
    assert not {(uid, moved[name], right) for uid, name, right in granted(store, moved)} - bare
    for name, old in moved.items():
        _, gid, _, acl = before[old]
        can_be_kept = gid == ME and not acl if is_container else gid != 0
        assert facts(store / name) == before[old] or not can_be_kept, name


# (command, whether the result must equal that of the bare directory). $f is a file of an earlier job in $d.
CHANGES = (
    ("echo new > $f.tmp; mv $f.tmp $f", True),
    ("rm $f; echo new > $f", True),
    ("mv $f $f.old; echo new > $f", True),
    ("rm $f; yes | head -c 9000000 > $f", True),
    ("rm -r $d; mkdir $d; echo new > $f", True),
    ("rm -r $d; mkdir -p $d/new; yes | head -c 9000000 > $d/new/f; echo new > $f", True),
    ("mv $d $d.old; mkdir $d; echo new > $f", True),
    ("mv $d $d.old; mkdir $d; yes | head -c 9000000 > $f", True),
    ("mkdir $d.tmp; echo new > $d.tmp/last.pt; rm -r $d; mv $d.tmp $d", True),
    ("sed -i s/old/new/ $f", False),
    ("echo new > $f.tmp; chmod $m $f.tmp; mv $f.tmp $f", False),
    ("chmod $m $f; chmod $M $d", False),
    ("echo new > $f; chmod $m $f", False),
    ("chmod $m $f; echo new >> $f", False),
    ("chmod $m $f; mv $f $f.old", False),
    ("chmod $M $d; mv $d $d.old", False),
    ("mkdir $d/new; echo new > $d/new/f; chmod $m $d/new/f; chmod $M $d/new", False),
    ("mkdir $d/new; echo new > $d/new/f; LATER chmod $m $d/new/f; chmod $M $d/new", False),
    ("mkdir $d/new; echo new > $d/new/f; LATER chmod -R go-w $d", False),
    ("echo new > $d/new; LATER chmod u+x $d/new", False),
    ("mkdir -m $M $d/new; cp /etc/passwd $d/new/f; cp /bin/true $d/f", False),
)


def names_in(top):
    return sorted(str(path.relative_to(top)) for path in top.rglob("*") if HIDDEN not in path.parts)


def random_job(rng, tops, rounds):
    """Gives the same random tree to all *tops*. Returns a script, and the directories with an exact result."""
    first, later, exact = [], [], []
    for number in range(rounds * len(CHANGES)):
        seed, (command, is_exact) = rng.random(), CHANGES[number % len(CHANGES)]
        for top in tops:
            same = random.Random(seed)
            (folder := top / f"p{number}/d").mkdir(parents=True)
            (folder / "last.pt").write_text("old")
            for path in (folder.parent, folder, folder / "last.pt"):
                shuffle_rights(same, path, (ME,), acl_share=0.6 * (path != folder.parent))
                os.chown(path, ME, same.choice((ME, PROJECT, TEAM)))
                if path.is_dir() and same.random() < 0.6:
                    os.setxattr(path, DEFAULT_ACL, random_acl(same, (0, 5, 7, 7)))
            folder.parent.chmod(folder.parent.stat().st_mode | 0o055)
        mode = rng.choice(("644 755", "644 755", "664 775", "640 750", "600 700")).split()
        names = f"d=p{number}/d f=p{number}/d/last.pt m={mode[0]} M={mode[1]}"
        if number >= 2 * len(CHANGES):  # the disk is small
            command = command.replace("9000000", "9")
        now, _, then = command.partition("LATER")
        first.append(f"{names}; {now}")
        later.append(f"{names}; {then}")
        exact += [f"p{number}"] * is_exact
    return "\n".join((*first, "upload", *later)), exact


def compare(direct, store, script, exact):
    def rights(path):
        """The umask still keeps all others from writing, whatever a default ACL says."""
        uid, gid, mode, acl = facts(path)
        return uid, gid, int(mode, 8) & ~stat.S_IWOTH, acl[:-8]

    names = names_in(direct)
    assert names == names_in(store)
    wider = {name for _, name, _ in granted(store, names) - granted(direct, names)}
    wider |= {
        name
        for name in names
        if name.partition("/")[0] in exact and rights(store / name) != rights(direct / name)
    }
    for name in sorted(wider):
        print(name, [line for line in script.splitlines() if f"={name.partition('/')[0]}/" in line])
        for *numbers, acl in facts(direct / name), facts(store / name):
            print("   ", *numbers, *struct.iter_unpack("<HHi", acl[4:]))
    assert not wider


def test_job_that_replaces_and_protects_files_grants_no_more(base):
    site = UserSite(base, "ext4")
    direct, store = tops = site.shared / "direct", site.shared / "store"
    script, exact = random_job(random.Random(SEED), tops, ROUNDS)
    site.run(direct, script)
    site.run(store, script, mountpoint=store)
    compare(direct, store, script, exact)


@pytest.mark.long
def test_user_who_replaces_and_protects_files_grants_no_more(base, mount_on):
    site = UserSite(base, "ext4")
    direct, store = tops = site.shared / "direct", site.shared / "store"
    script, _ = random_job(random.Random(SEED + 1), tops, ROUNDS)
    mount = mount_on(store)
    for part in script.split("\nupload\n"):
        site.run(direct, part)
        in_child(partial(run_script, mount.path, part), ME, groups=USERS[ME])
        mount.cli("wait", str(mount.path))
    compare(direct, store, script, ())


def test_new_entries_grant_nothing_that_a_default_acl_denies(base, mount_on):
    rng, (direct, store) = random.Random(SEED), (tops := (base / "direct", base / "store"))
    for number in range(30):
        acl = random_acl(rng, (0, 5, 5, 7))
        for top in tops:
            (folder := top / f"d{number}").mkdir(parents=True)
            os.chown(folder, ME, PROJECT)
            os.setxattr(folder, DEFAULT_ACL, acl)
    mount = mount_on(store)
    script = "for d in d*; do mkdir $d/new; echo 1 >$d/f; echo 1 >$d/new/f; cp /etc/passwd $d; done"
    for top in (direct, mount.path):
        in_child(partial(run_script, top, script), ME, groups=USERS[ME])
    names = names_in(direct)
    shown, bare = granted(mount.path, names), granted(direct, names)
    assert not shown - bare and len(shown) > len(bare) / 2
    mount.cli("wait", str(mount.path))
    compare(direct, store, script, ())
    # The store still gives what the mount withholds. Only a chosen mode under an empty mask loses rights.
    lost = bare - granted(store, names)
    assert not {name for _, name, right in lost if right != os.W_OK and "passwd" not in name}


def run_script(top, script):
    subprocess.run(["sh", "-ec", script], cwd=top, umask=0o022, check=True)


def test_chmod_of_the_top_directory_reaches_the_store(base):
    rng, site = random.Random(SEED), UserSite(base, "ext4")
    direct, store = site.shared / "direct", site.shared / "store"
    acl = random_acl(rng, (5, 7))
    for top in (direct, store):
        os.setxattr(top, ACCESS_ACL, acl)
    for modes in ("700", "750 g+w o+rx +t o-r"):
        script = "".join(f"chmod {mode} .; " for mode in modes.split()) + "echo 1 > model.pt"
        site.run(direct, script)
        site.run(store, script, mountpoint=store)
        assert facts(store) == facts(direct)


def test_chmod_of_a_colleagues_top_directory_is_refused(base):
    store = (site := UserSite(base, "ext4")).shared / "store"
    script = "chmod 700 . 2>&1 | grep -c 'not permitted'; stat -c %a ."
    assert site.run(store, script, COLLEAGUE, store).split() == ["1", "2775"]


def test_chmod_of_roots_mount_opens_no_store_that_it_overrules(base, mount_on):
    (store := base / "store").mkdir()
    mount = mount_on(store)
    for mode, stored in ((0o700, 0o700), (0o750, 0o750), (0o1777, 0o750), (0o770, 0o750)):
        mount.path.chmod(mode)
        assert (mount.path.stat().st_mode & 0o7777, store.stat().st_mode & 0o7777) == (mode, stored)


@pytest.mark.parametrize(
    ("entries", "mode"),
    [
        ([(0, 0x23, "OWNER@"), (0, 0x21, "GROUP@"), (0, 0x21, "EVERYONE@")], 0o755),
        ([(0, 0x23, "OWNER@"), (0, 0x23, "4003"), (0, 0, "GROUP@"), (0, 0, "EVERYONE@")], 0o700),
        ([(1, 0x1, "guest@site"), (0, 0x23, "GROUP@"), (0, 0x21, "EVERYONE@")], 0o731),
        ([(1, 0x23, "GROUP@"), (0, 0x21, "EVERYONE@")], 0o705),
    ],
)
def test_acl_of_nfs4_limits_the_mode(monkeypatch, entries, mode):
    acl = struct.pack(">I", len(entries))
    for kind, rights, name in entries:
        acl += (
            struct.pack(">4I", kind, 0, rights, len(name)) + name.encode() + bytes(-len(name) % 4)
        )
    monkeypatch.setattr(acls, "read_acl", lambda _, name: acl if name == acls.NFS4_ACL else b"")
    assert acls.least_mode(0, 0o775) == mode
