"""Adds batches to an open HDF5 file. After each, it syncs the file and then notes its progress.

Its first start works until the file ~/pause appears. A later one adds five batches.
"""

import itertools
import os
import signal
import time
from pathlib import Path

import h5py

WIDTH = 4096

progress = Path("progress.json")
done = int(progress.read_text()) if progress.exists() else 0
is_first = os.environ["SLURM_RESTART_COUNT"] == "0"
print("continues after batch", done, flush=True)
# no cache, as for large batches: the file is nearly always newer than its last sync
with h5py.File("features.h5", "r+" if done else "w", rdcc_nbytes=0) as file:
    if not done:
        file.create_dataset("rows", (0, WIDTH), "i4", maxshape=(None, WIDTH), chunks=(1, WIDTH))
    rows = file["rows"]
    for batch in itertools.count(done + 1) if is_first else range(done + 1, done + 6):
        rows.resize(batch, axis=0)
        rows[batch - 1] = batch
        time.sleep(0.1)
        if is_first and (Path.home() / "pause").exists():
            (Path.home() / "paused").touch()
            signal.pause()
        file.flush()
        os.fsync(file.id.get_vfd_handle())
        with open("progress.tmp", "w") as note:
            print(batch, file=note, flush=True)
            os.fsync(note)
        os.rename(note.name, progress)
