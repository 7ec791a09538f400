"""All nodes were lost in a switch whose intent had no room for the new bytes of two outputs."""

import os

import pytest

from fs.storage.directory.store import DirectoryStore
from fs.storage.intents import INTENTS, Intent, NameChange
from fs.storage.manifests import write_record

OUTPUTS = "frames.dat", "index.dat"
META = {"ckptfs-generation": "2"}


@pytest.mark.mount
@pytest.mark.parametrize("appended", [pytest.param(0, marks=pytest.mark.long), 1, 2])
def test_next_job_finishes_the_switch_or_warns(site, appended):
    site.start(f"cd $CKPTFS_DIR; echo 1 | tee progress {' '.join(OUTPUTS)}").succeeds()
    store, owner = DirectoryStore(str(site.store)), (site.store / "progress").stat()
    changes = [
        NameChange(key, store.head(key).etag, META, offset=4, has_contents=False) for key in OUTPUTS
    ]
    changes.append(NameChange("progress", store.head("progress").etag, META, b"2\n"))
    write_record(store, f"{INTENTS}1.json", Intent.of((), changes, is_whole=True), 0o600)
    for path in site.store.rglob("*"):
        if path.stat().st_uid != owner.st_uid:
            os.chown(path, owner.st_uid, owner.st_gid)
    for key in OUTPUTS[:appended]:
        with open(site.store / key, "a") as output:
            output.write("2\n")
    task = site.start("echo step $(cat $CKPTFS_DIR/progress)")
    assert f"step {2 if appended == 2 else 1}" in task.succeeds()
    assert ("interrupted before index.dat" in task.whole_output) == (appended == 1)
