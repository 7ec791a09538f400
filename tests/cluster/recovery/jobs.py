"""Small jobs that save and resume in the usual layouts. They know nothing of ckptfs. Each root is one rank's mount."""

import contextlib
import os
import shutil

from tests.support.waiting import DEADLINE, wait_until

SIZE = 128 << 10


def weights(step, rank, size=SIZE):
    return b"%07d %07d\n" % (step, rank) * (size // 16)


def step_of(paths):
    """Returns the step that the files of all ranks have. Fails for a mixture, and for a file that is cut off."""
    contents = [path.read_bytes() for path in paths]
    step = int(contents[0][:7])
    assert len(contents[0]) >= SIZE
    for rank, data in enumerate(contents):
        assert data == weights(step, rank, len(contents[0])), f"{paths[rank]} is not at step {step}"
    return step


def write(path, data):
    path.parent.mkdir(parents=True, exist_ok=True)
    path.write_bytes(data)


class Numbered:
    """Keeps one checkpoint, and resumes from the highest number."""

    name = "numbered"

    def save(self, roots, step, size=SIZE, *, finishes=True):
        for rank, root in enumerate(roots if finishes else roots[:1]):
            write(root / self.name / f"step_{step}/rank_{rank}.pt", weights(step, rank, size))
        if finishes:
            self.finish(roots[0] / self.name, step)

    def second_file(self, root, step):
        return root / self.name / f"step_{step}/rank_1.pt"

    def finish(self, run, step):
        for old in set(run.glob("step_*")) - {run / f"step_{step}"}:
            shutil.rmtree(old)

    def find(self, run):
        return max(run.glob("step_*"), key=lambda path: int(path.name[5:])).name

    def resume(self, roots):
        name = self.find(roots[0] / self.name)
        return step_of(
            [root / self.name / name / f"rank_{rank}.pt" for rank, root in enumerate(roots)]
        )


class Tracked(Numbered):
    name = "tracked"

    def finish(self, run, step):
        (run / "latest").write_text(f"step_{step}")
        super().finish(run, step)

    def find(self, run):
        return (run / "latest").read_text()


class Linked(Numbered):
    name = "linked"

    def finish(self, run, step):
        os.symlink(f"step_{step}", run / "latest.tmp")
        os.rename(run / "latest.tmp", run / "latest")
        super().finish(run, step)

    def find(self, run):
        link = run / "latest"  # in the store, a symlink is an object with its target
        return os.readlink(link) if link.is_symlink() else link.read_text()


class InPlace:
    name = "in-place"

    def save(self, roots, step, size=SIZE, *, finishes=True):
        for rank, root in enumerate(roots if finishes else roots[:1]):
            self.write(root / self.name / f"optim_{rank}.pt", weights(step, rank, size))

    def second_file(self, root, step):
        return root / self.name / "optim_1.pt"

    def write(self, path, data):
        write(path, data)

    def resume(self, roots):
        return step_of([root / self.name / f"optim_{rank}.pt" for rank, root in enumerate(roots)])


class Renamed(InPlace):
    name = "renamed"

    def second_file(self, root, step):
        return super().second_file(root, step).with_suffix(".tmp")

    def write(self, path, data):
        write(path.with_suffix(".tmp"), data)
        path.with_suffix(".tmp").rename(path)


class Patched(InPlace):
    """Overwrites its files without truncating them."""

    name = "patched"

    def write(self, path, data):
        path.parent.mkdir(exist_ok=True)
        with open(os.open(path, os.O_WRONLY | os.O_CREAT), "wb") as file:
            file.write(data)


JOBS = Numbered(), Tracked(), Linked(), InPlace(), Renamed(), Patched()
UNDONE = JOBS[:-1]  # a change in place is undone only if it is lost


DECLARED = '[[rules]]\npath = "**"\ncommit = "*_1.pt"\n'  # the second rank ends each save


def save_all(mounts, step, size=SIZE, *, finishes=True):
    for job in JOBS:
        if finishes or job in UNDONE:
            job.save([mount.path for mount in mounts], step, size, finishes=finishes)


@contextlib.contextmanager
def inside_second_rank(mount, step, witness=None):
    """Keeps a file of each job open. That is the proof of an unfinished save, if the block kills the mount."""
    files = [job.second_file(mount.path, step).open("wb", 0) for job in UNDONE]
    try:
        for file in files:
            file.write(b"torn")
        witness = witness or mount
        wait_until(lambda: len(witness.ask("checkpoints")["writing"]) >= len(files), "the marks")
        yield
    finally:
        for file in files:
            with contextlib.suppress(OSError):
                file.close()


def resume_all(mounts):
    return {job.resume([mount.path for mount in mounts]) for job in JOBS}


def wait(mount, until="durable", path=""):
    mount.cli("wait", str(mount.path / path), "--until", until, "--timeout", DEADLINE, "-q")
