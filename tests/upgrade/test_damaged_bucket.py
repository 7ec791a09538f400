"""Release 0.7.0 has written a manifest, and the bucket lacks the index that it names, as on Amazon S3."""

import json
import os

from tests.support.waiting import wait_until
from tests.upgrade.installing import RELEASE_0_7, install

INDEX = "run/last/toc.index.json"


def save_and_lose_index(site, mount):
    (mount.path / "run/last").mkdir(parents=True)
    for step in (1, 2):
        (mount.path / "run/last/weights.bin").write_bytes(os.urandom(1 << 20))
        (mount.path / INDEX).write_text(json.dumps({"step": step, "padding": "x" * 70_000}))
        mount.run("wait")
    wait_until(lambda: any("/series/" in key for key in site._object_keys()), "the manifest")
    site.rgw.owner.delete_object(Bucket=site.name, Key=f"ckpt/{INDEX}")


def test_a_restart_uploads_the_missing_index_again(site, tmp_path):
    site.command = install(tmp_path / "code", RELEASE_0_7)
    save_and_lose_index(site, mount := site.mount("a", "s3"))
    install(tmp_path / "code")
    assert not mount.run("ls", path="run").stderr  # the worker is still the old one
    mount.run("restart")
    wait_until(lambda: f"ckpt/{INDEX}" in site._object_keys(), "the upload")
    assert "damaged" not in mount.run("status").stdout


def test_a_new_mount_names_the_checkpoint(site, tmp_path):
    site.command = install(tmp_path / "code", RELEASE_0_7)
    old = site.mount("a", "s3")
    save_and_lose_index(site, old)
    old.abort()
    site.command = ()
    new = site.mount("b", "s3", "take-over")
    warning = "run/last/: a checkpoint is damaged: the store lacks toc.index.json"
    wait_until(lambda: warning in " ".join(new.json("status")["warnings"]), "the warning")
    [row] = json.loads(new.run("ls", "--json", path="run").stdout)["entries"]
    assert row["complete"] is False
    assert json.loads(new.run("status", "--json", path="run").stdout)["run"]["in_store"] is None
