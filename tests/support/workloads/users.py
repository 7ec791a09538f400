"""The ordinary work of users beside their jobs, which no failure may undo."""

import itertools

LARGE = 70_000
WORKS = []


def work(function):
    WORKS.append(function)
    return function


class User:
    """Works in the directory *top*. *files*: what all users expect.

    *shell* is one process at a time. It has the coroutines write, remove, rename, sleep and restart.
    """

    def __init__(self, shell, top, files, rng):
        self.shell, self.top, self.rng, self.has_saved_a_part = shell, top, rng, False
        self._files, self._serials = files, itertools.count()

    async def pause(self):
        await self.shell.sleep(self.rng.choice([0.01, 2, 5, 5, 70]))

    async def put(self, name, data):
        self._files[self.top + name] = data
        await self.shell.write(self.top + name, data)

    async def write(self, *names, size=LARGE):
        for name in names:
            await self.put(name, f"{name} {next(self._serials)} ".encode().ljust(size, b"\1"))

    async def save(self, *names, size=LARGE):
        await self.write(*names, size=size)
        await self.shell.sleep(self.rng.choice([3, 5, 70]))

    async def remove(self, name):
        await self.shell.remove(self.top + name)
        for key in [key for key in self._files if key.startswith(self.top + name)]:
            del self._files[key]

    async def rename(self, old, new):
        await self.shell.rename(self.top + old, self.top + new)
        for key in [key for key in self._files if key.startswith(self.top + old)]:
            self._files[key.replace(self.top + old, self.top + new, 1)] = self._files.pop(key)

    async def train(self, steps):
        for step in steps:
            await self.save(f"run/step_{step}/model.pt", f"run/step_{step}/optimizer.pt")


@work
async def export_smaller_weights(user):
    await user.save("model.safetensors")
    await user.pause()
    await user.write("model.safetensors", size=LARGE // 2)


@work
async def export_without_optimizer(user):
    await user.train([1, 2, 3])
    await user.write("run/step_4/model.pt")
    user.has_saved_a_part = True


@work
async def export_in_another_format(user):
    await user.train([1, 2])
    await user.write("run/step_3/model.safetensors")


@work
async def edit_code_beside_weights(user):
    await user.write("train.py", "scratch.py", size=100)
    for _ in range(user.rng.randint(1, 3)):
        await user.save("last.pt")
    await user.write("train.py", size=90)
    await user.pause()
    await user.remove("scratch.py")


@work
async def prune(user):
    await user.train([1, 2, 3])
    await user.remove(user.rng.choice(["run/step_3/optimizer.pt", "run/step_3/", "run/step_1/"]))


@work
async def edit_a_checkpoint(user):
    for step in (1, 2):
        await user.write(f"run/step_{step}/config.yaml", size=3000)
        await user.train([step])
    await user.write("run/step_2/config.yaml", size=100)
    await user.remove("run/step_2/optimizer.pt")


@work
async def refilter_a_data_set(user):
    await user.save(*(f"data/part-{letter}.bin" for letter in "abc"))
    await user.pause()
    await user.remove("data/part-c.bin")
    await user.write("data/part-a.bin", size=LARGE - 2000)


@work
async def check_out_a_branch(user):
    await user.write("repo/model.py", "repo/old.py", size=200)
    await user.save("repo/tiny.pt", "repo/vocabulary.bin")
    for name in ("repo/old.py", "repo/model.py", "repo/tiny.pt"):
        await user.remove(name)
    await user.write("repo/model.py", "repo/tiny.pt", size=150)


@work
async def remove_a_run(user):
    for _ in range(2):
        await user.save("run/last.pt", "run/ema.pt")
    await user.remove(user.rng.choice(["run/", "run/ema.pt"]))


@work
async def start_a_run_again(user):
    await user.train([5, 6])
    await user.remove("run/")
    await user.pause()
    await user.write("run/step_1/model.pt")
    user.has_saved_a_part = True


@work
async def point_to_an_earlier_checkpoint(user):
    for step in range(1, 6):
        await user.write(f"run/step_{step}/model.pt")
        await user.put("run/latest", b"step_%d" % step)
        await user.pause()
    await user.put("run/latest", b"step_1")


@work
async def rename_the_newest(user):
    await user.train([1, 2])
    await user.rename("run/step_2/", "run/final/")
