"""Keeps the history in the object store.

    .ckptfs-tier/manifests/history    list of RunHistory, packed; written by time and when a job ends, never for a save

Newer events travel in the manifest that each save writes anyway. So the loss of all nodes loses no durable save.
"""

import contextlib
import logging

from fs.checkpoints.kinds import WEIGHTS, kind_of
from fs.checkpoints.names import recognise
from fs.checkpoints.records import UnreadableRecord, pack, replace, unpack
from fs.storage.base import MANIFESTS, ObjectMissing, ObjectStore, StoreRefused
from fs.storage.local_ids import local_uid
from fs.storage.manifests import Manifest, read_record
from fs.storage.object_metadata import PREFIX
from replicator.saves.history.events import MountHistory, RunHistory, SaveEvent
from replicator.saves.history.places import step_of

log = logging.getLogger("ckptfs.history")

HISTORY_KEY, SERIES = f"{MANIFESTS}history", f"{MANIFESTS}series/"
MAX_BYTES = 16 << 20
MAX_MANIFESTS = 64
MARGIN_NS = 2 * 10**9  # the times of objects have whole seconds
RECENT_SAVES = 2  # that a manifest repeats, because they may have become safe since


def decode_runs(data: bytes) -> list[RunHistory]:
    """Returns the runs in a packed history; none if it is damaged."""
    try:
        return unpack(list[RunHistory], data)
    except UnreadableRecord as error:
        log.warning("ignoring a history of saves in the store: %s", error)
        return []


def recent_events(run: RunHistory, written_ns: int) -> bytes:
    """Packs, for a manifest, the events that the history of the time *written_ns* may lack."""
    before = run.saves[: run.position(written_ns)][-RECENT_SAVES:]
    since_ns = before[0].began_ns if before else 0
    return pack([replace(run.after(since_ns), partners=[])])  # its readers may not see those


def write_history(store: ObjectStore, data: bytes, readers: int = 0) -> None:
    """Stores a packed history. *readers*: the read bits that all its runs have. Blocks. Raises StoreError."""
    store.put(HISTORY_KEY, data, {PREFIX + "mode": f"{0o600 | readers:04o}"})


def read_history(store: ObjectStore) -> MountHistory:
    """Returns the stored history, with the newer events of manifests. Blocks. Raises StoreError."""
    runs, written_ns = [], 0
    with contextlib.suppress(ObjectMissing):
        data, info = store.read(HISTORY_KEY, MAX_BYTES)
        runs, written_ns = decode_runs(data), info.modified_ns
    history = MountHistory(replace(run, uid=local_uid(run.uid)) for run in runs)
    for key in _manifests_since(store, written_ns - MARGIN_NS):
        with contextlib.suppress(StoreRefused):  # the keeper reports a damaged manifest
            if (manifest := read_record(store, key, Manifest)) is not None:
                _add_manifest(history, manifest)
    history.trim()
    return history


def _manifests_since(store: ObjectStore, since_ns: int) -> list[str]:
    newest: list[tuple[int, str]] = []
    token = None
    while True:
        page = store.list(SERIES, deep=True, token=token)
        newest += [(one.modified_ns, one.key) for one in page.objects if one.key.endswith(".json")]
        newest = sorted(newest)[-MAX_MANIFESTS:]
        if (token := page.next_token) is None:
            return [key for modified_ns, key in newest if modified_ns >= since_ns]


def _add_manifest(history: MountHistory, manifest: Manifest) -> None:
    run = None
    for data in manifest.history:  # the innermost directory comes last
        for recent in decode_runs(data):
            run = history.of((recent.directory, local_uid(recent.uid)))
            run.merge(recent)
    carried = set(manifest.carried)
    files = [file for file in manifest.files if file.path not in carried]
    if run is None or not run.saves or not files:
        return
    # a small save can be uploaded before it is measured, or when only its first files are
    weights = [file for file in files if kind_of(file.path, file.size, in_save=True) is WEIGHTS]
    ended_ns = max([manifest.saved_ns, *(file.mtime_ns for file in weights)])
    if ended_ns <= (last := run.saves[-1]).ended_ns:
        return
    size, step = sum(max(0, file.size) for file in files), step_of(files[0].path, recognise)
    if run.is_running:
        run.add_alive((run.seen_ns, ended_ns))
    if manifest.saved_ns > last.ended_ns:
        run.add_save(
            SaveEvent(manifest.saved_ns, ended_ns, None, size, last.files, last.born_ns, step)
        )
    elif manifest.saved_ns >= last.began_ns and last.busy_ns is not None:
        busy_ns = last.busy_ns + ended_ns - last.ended_ns
        run.add_save(replace(last, ended_ns=ended_ns, busy_ns=busy_ns, size=size, files=len(files)))
