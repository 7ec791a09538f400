"""Records the data and the interface of a release: `python -m tests.upgrade.record NAME VENV/bin/ckptfs`, as root."""

import contextlib
import os
import subprocess
import sys
import tempfile
from pathlib import Path

from tests.support import harness
from tests.support.services import s3_faults
from tests.support.services.etcd import EtcdCluster
from tests.support.services.fault_proxy import FaultProxy
from tests.support.services.rgw import Rgw
from tests.support.waiting import wait_until
from tests.upgrade.files import change, describe, export, fill, train
from tests.upgrade.interface import list_interface
from tests.upgrade.site import RECORDINGS, Site


@contextlib.contextmanager
def failing_uploads(
    site: Site,
    operations: tuple[str, ...] = ("put_object", "copy_object", "delete_object"),
    part_of_key: str = "",
):
    with FaultProxy(site.rgw.port) as proxy:
        proxy.inject(
            s3_faults.slow_down(),
            operation=operations,
            when=lambda request: part_of_key in request.key and not request.key.endswith("/owner"),
            times=None,
        )
        site.endpoint = proxy.url
        site.settings = '[[rules]]\npath = "**"\nfsync = "local"\n'  # old times wait like moves
        yield


def killed(site: Site) -> None:
    """A mount without a store is killed."""
    mount = site.mount("a")
    fill(mount.path)
    change(mount.path)
    mount.kill_supervisor()
    wait_until(lambda: not mount.pids(), "the end of the worker")


def disk(site: Site) -> None:
    """A mount without a store is killed. Its RAM is full, so its files are on the local disk."""
    mount = site.mount("a", "disk")
    with mount.full_ram():
        fill(mount.path)
        change(mount.path)
        mount.kill_supervisor()
        wait_until(lambda: not mount.pids(), "the end of the worker")


def s3(site: Site, kind: str = "s3") -> None:
    """Only the store is left."""
    mount = site.mount("a", kind)
    fill(mount.path)
    mount.umount()


def directory(site: Site) -> None:
    s3(site, "directory")


def pending(site: Site) -> None:
    """A mount knows a part of its bucket, and has changes that the store did not accept."""
    s3(site)
    mount = site.mount("a", "s3")
    os.listdir(mount.path)
    os.stat(mount.path / "cold/listed")
    for name in ("x", "run", "hollow"):
        describe(mount.path / name)
    for name in ("x/renamed", "x/sub/a", "x/chmod"):
        mount.run("evict", path=name)
    mount.run("umount")
    with failing_uploads(site):
        change(site.mount("a", "s3").path)
        mount.run("umount", "--no-drain", check=False)


def cluster(site: Site) -> None:
    """Two nodes have uploaded files, and changes that are only in their memory."""
    a, b = (site.mount(name, "cluster", "s3") for name in "ab")
    fill(a.path)
    a.run("wait")
    a.run("evict", path="run/step_1/large")
    for mount in (b, a):
        mount.run("umount")
    with failing_uploads(site):
        site.mount("a", "cluster", "s3")
        change(site.mount("b", "cluster", "s3").path)
        for mount in (b, a):
            mount.run("umount", "--no-drain", check=False)


def job(site: Site) -> None:
    """A job has saved on node b and ended. The store does not complete a multipart upload."""
    script = (
        f"import pathlib, sys, {train.__module__} as files; files.train(pathlib.Path(sys.argv[1]))"
    )
    with failing_uploads(site, ("complete_multipart_upload",), "export/"):
        a, b = (site.mount(name, "cluster", "s3") for name in "ab")
        subprocess.run([sys.executable, "-c", script, b.path], check=True)
        b.run("wait")
        export(b.path)
        b.run("wait", "--until", "replicated")
        wait_until(lambda: any(key.startswith(b"_upload/") for key in [*site.keys()]), "the upload")
        for mount in (b, a):
            mount.run("umount", "--no-drain", check=False)


def main() -> None:
    release, command = sys.argv[1:]
    folder = RECORDINGS / release
    folder.mkdir(exist_ok=True)
    os.umask(0o022)
    with contextlib.ExitStack() as stack:
        stack.callback(harness.close_all)
        base = harness.session_base()
        rgw = stack.enter_context(contextlib.closing(Rgw.start(base / "rgw")))
        etcd = stack.enter_context(contextlib.closing(EtcdCluster(base / "etcd")))

        def new_site():
            return contextlib.closing(Site(rgw, etcd, Path(tempfile.mkdtemp(dir=base)), (command,)))

        for scenario in (killed, disk, s3, directory, pending, cluster, job):
            if (path := folder / f"{scenario.__name__}.xz").exists():
                continue
            with new_site() as site:
                scenario(site)
                assert not any(mount.answers() for mount in site.mounts.values())
                wait_until(
                    lambda: not {b"node/a", b"node/b"} & {*site.keys()},
                    "the end of the leases",
                    0.5,
                )
                site.record(path)
        if not (path := folder / "interface.txt").exists():
            with new_site() as site:
                path.write_text("\n".join(sorted(list_interface(site))) + "\n")


if __name__ == "__main__":
    main()
