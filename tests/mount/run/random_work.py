"""random_work.py SEED COUNT: ordinary operations in the working directory. Prints each result, and then the tree."""

import errno
import os
import random
import shutil
import stat
import sys
import time
import zlib
from pathlib import Path

FILES = (
    "model.pt,optim.pt,last.ckpt,config.json,train.log,latest,data.bin,x.tmp,.hidden,best,a b é.txt"
)
FOLDERS = "step_1,step_2,step_3,checkpoint-10,run,logs,eval,tmp,best,old"
SIZES = 4 * [0, 7, 7, 7, 300, 300, 5000, 70_000, 1_200_000, 1_200_000] + [9 << 20]
PAUSES_S = 12 * [0] + [0.05, 0.2, 1]  # uploads begin in them
OLD_S = range(10**9, 15 * 10**8)


def walk(top):
    for path in sorted(top.iterdir()):
        if path.name != ".ckptfs-tier":
            yield path, (status := path.lstat())
            if stat.S_ISDIR(status.st_mode):
                yield from walk(path)


def result_of(function, *arguments):
    try:
        return function(*arguments)
    except OSError as error:
        return errno.errorcode.get(error.errno, type(error).__name__)


def checksum(path):
    return zlib.crc32(path.read_bytes())


def write(path, mode, seed, offset=0):
    rng = random.Random(seed)
    with open(path, mode) as file:
        file.seek(offset, os.SEEK_CUR)
        file.write(rng.randbytes(rng.choice(SIZES)))


def replace(path, seed):
    write(f"{path}.tmp", "wb", seed)
    os.replace(f"{path}.tmp", path)


def swap(one, other):
    for old, new in (one, "swap"), (other, one), ("swap", other):
        os.rename(old, new)


def move_and_make(old, new):
    old.rename(new)
    old.mkdir()


def move_and_link(old, new):
    old.rename(new)
    old.symlink_to(os.path.relpath(new, old.parent))


def point(link, target):
    os.symlink(target, f"{link}.new")
    os.replace(f"{link}.new", link)


def choose(rng):
    """Returns a function and its arguments."""
    found, seed = list(walk(Path())), rng.randrange(10**6)
    files = [path for path, status in found if stat.S_ISREG(status.st_mode)]
    folders = [path for path, status in found if stat.S_ISDIR(status.st_mode)]
    home = rng.choice([Path(), *(path for path in folders if len(path.parts) < 3)])
    file, other_file = rng.choices(files or [Path("none")], k=2)
    folder, other_folder = rng.choices(folders or [Path("void")], k=2)
    new_file, new_folder = (home / rng.choice(names.split(",")) for names in (FILES, FOLDERS))
    choices = [
        (14, write, new_file, "wb", seed),
        (4, write, file, "wb", seed),
        (5, write, file, "ab", seed),
        (2, write, file, "r+b", seed, 3),
        (4, replace, file, seed),
        (4, checksum, file),
        (1, os.truncate, file, rng.choice([0, 5, 9000])),
        (7, os.mkdir, new_folder, rng.choice([0o777, 0o700])),
        (1, os.rmdir, folder),
        (1, shutil.rmtree, folder),
        (3, os.unlink, file),
        (4, os.rename, file, new_file),
        (2, os.rename, file, other_file),
        (4, os.rename, folder, new_folder),
        (1, move_and_make, folder, new_folder),
        (1, move_and_link, folder, new_folder),
        (1, swap, file, other_file),
        (1, swap, folder, other_folder),
        (2, shutil.copy2, file, new_file),
        (2, point, new_file, folder.name),
        (2, os.chmod, file, rng.choice([0o600, 0o644, 0o755, 0o444])),
        (1, os.chmod, folder, rng.choice([0o700, 0o755, 0o750])),
        (2, os.utime, file, 2 * (rng.choice(OLD_S),)),
    ]
    return rng.choices(choices, [weight for weight, *_ in choices])[0][1:]


def main(seed, count):
    rng = random.Random(seed)
    for _ in range(int(count)):
        function, *arguments = choose(rng)
        print(function.__name__, *arguments, result_of(function, *arguments))
        time.sleep(rng.choice(PAUSES_S) * ("CKPTFS_DIR" in os.environ))
    for path, status in walk(Path()):
        detail = path.readlink() if stat.S_ISLNK(status.st_mode) else ""
        if stat.S_ISREG(status.st_mode):
            detail = status.st_size, result_of(checksum, path), min(status.st_mtime, OLD_S.stop)
        print(path, oct(status.st_mode), detail)


if __name__ == "__main__":
    main(*sys.argv[1:])
