"""Which unknown numbered names become a series, and which never do."""

import random

import pytest

from fs.checkpoints import learning
from fs.checkpoints.learning import SeriesLearner
from fs.checkpoints.names import Lessons, recognise, series_by_stem
from fs.checkpoints.pointers import mentions, retarget
from tests.fs.checkpoints.scripted import LARGE, saved_file


class Learning:
    """Writes files for a learner. In names, {n} counts, {s} has a stride, {m} is a metric, {t} a time."""

    def __init__(self, seed=0):
        self.files, self.learned, self.lessons, self.now_s = {}, [], Lessons(), 1000
        self.learner = SeriesLearner(self._find)
        self._rng = random.Random(seed)

    def _find(self, key):
        below = (file for each, file in self.files.items() if f"{each}/".startswith(f"{key}/"))
        return next(below, None)

    def write(self, key, size=LARGE):
        self.now_s += 0.1
        self.lessons.learn(key)
        file = saved_file(key, size=100 if key.endswith(".json") else size, at_s=self.now_s)
        self.files[key] = file
        self.learned += {*self.learner.observe(file, self.lessons)} - {*self.learned}
        self.lessons.learned = series_by_stem(self.learned)

    def save(self, names, numbers, *, pause_s=60, keep=0):
        saves = []
        for n in numbers:
            fields = {"n": n, "s": n * 500, "m": f"{self._rng.random():.2f}"}
            time = f"2026-01-01+{11 + n // 3}-{n % 3 * 20:02}-07"
            saves.append([f"run/{name}".format(t=time, **fields) for name in names.split()])
            for key in saves[-1]:
                self.write(key)
            for key in saves[-keep - 1] if 0 < keep < len(saves) else ():
                self.files.pop(key, None)
            self.now_s += pause_s
        return saves

    def group(self, key):
        return recognise(key, None, self.lessons)


SAVES = [
    "G_{s}.pth D_{s}.pth",
    "gen_{s}.pt disc_{s}.pt",
    "model_{s:06}.pt meta_{s:06}.json optim_{s:06}_rank0.pt optim_{s:06}_rank1.pt",
    "rl_model_{s}_steps.zip rl_model_replay_buffer_{s}_steps.pkl",
    "CKPT+{t}+00/model.ckpt CKPT+{t}+00/optimizer.ckpt",
    "{s:06}/pretrained_model/model.safetensors {s:06}/training_state/optimizer.safetensors",
    "weights.{n:02}-{m}.keras",
    "model-{m}-{n:02}.h5",
    "cp-{n:04}.weights.h5",
    "model{s:06}.pt ema_0.9999_{s:06}.pt opt{s:06}.pt",
    "network-snapshot-{s:06}.pkl",
    "{n}_net_G.pth {n}_net_D.pth",
    "checkpoints/{s:07}.pt",
    "outputs/G_{s}.pth",
    "results/{s}/model.pt",
    "checkpoints/G_{n}.pth checkpoints/D_{n}.pth",
    "G_e{n}_s{s}.pth D_e{n}_s{s}.pth",
    "model_{s}_0.pt model_{s}_1.pt",
    "model_{s}_gpu0.pt model_{s}_gpu1.pt",
    "rank0_model_{s}.pt rank1_model_{s}.pt",
    "rank_0/model_{s}.pt rank_1/model_{s}.pt",
    "model_{s}-00001-of-00002.safetensors model_{s}-00002-of-00002.safetensors",
    "resnet50_{s}.pt optim_{s}.pt",
    "embedding_model_{s}.pt",
    "model_{t}.pt optim_{t}.pt",
    "snap{n}/model.pt snap{n}/state.json",
]
NO_SAVES = [
    "part-{n:05}.bin",
    "shard_{s:04}.npz",
    "model-{n:05}-of-00009.safetensors",
    "layer_{n:02}-model_states.pt",
    "tokens_{n}.bin labels_{n}.bin",
    "latents_{s}.pt ids_{s}.pt",
    "model_outputs_{s}.pt",
    "features/train_{s}.pt",
    "data/{s}/train.pt",
    "exp_{n}/model.pt",
    "version_{n}/model.ckpt",
    "seed_{s}/model.pt",
    "runs/{s}/model.pt",
    "{s}/model.pt {s}/train.log",
    "train{n}/weights/last.pt",
    "{s}/step_5/model.pt {s}/final.pt",
    "{s}/__0_0.distcp {s}/extra.pt",
    "model_rank{n}.pt optim_rank{n}.pt",
    "step_5/model_{s}.pt",
    "foo_{n}.bin bar_{n}.bin",
    "metrics_model_{s}.json",
    "model_0.{n}.pt",
]
NO_SAVES_UNLESS_ROTATED = [
    "foo_{n}.pt bar_{n}.pt",
    "foo_{s}.npz bar_{s}.npz",
    "{n}/model.pt {n}/optimizer.pt",
    "{t}/model.pt",
    "dim_{s}/model.pt",
    "model_{n}/model.pt",
]


@pytest.mark.parametrize("keep", [0, 1, 2])
@pytest.mark.parametrize("names", SAVES)
def test_three_saves_show_a_series(names, keep):
    job = Learning()
    saves = job.save(names, range(1, 3), keep=keep)
    assert not job.learned
    saves += job.save(names, [3])
    saves += Learning(seed=1).save(names, range(4, 12))
    groups = [{job.group(key)[:2] for key in keys} for keys in saves]
    assert all(len(each) == 1 for each in groups)
    series, labels = zip(*(each.pop() for each in groups), strict=True)
    assert len(set(series)) == 1 and len(set(labels)) == len(saves)
    numbers = [job.group(keys[0]).numbers for keys in saves]
    assert numbers == sorted(set(numbers))


@pytest.mark.parametrize("names", NO_SAVES + NO_SAVES_UNLESS_ROTATED)
def test_data_runs_and_ranks_are_no_series(names):
    rng = random.Random(names)
    for _ in range(10):
        job, keep = Learning(), rng.randrange(3) if names in NO_SAVES else 0
        job.save(names, range(rng.randrange(2), 9), pause_s=rng.choice([0, 2, 600]), keep=keep)
        assert job.learned == []


@pytest.mark.parametrize(
    ("names", "numbers", "pause_s"),
    [
        ("model_{n}.pt optim_{n}.pt", range(8), 0.5),
        ("model_{n}.pt", range(3), 60),
        ("model_{s}.pt", [3, 2, 1], 60),
        ("{n}/model.pt", [48213, 48220, 48301], 60),
        ("{s}/model.pt {s}/a.pt {s}/b.pt", range(1, 5), 0),
    ],
    ids=["ranks", "late ranks", "falling", "job ids", "sweep"],
)
def test_the_names_of_saves_need_their_rhythm(names, numbers, pause_s):
    job = Learning()
    job.save(names, numbers, pause_s=pause_s)
    assert job.learned == []


@pytest.mark.parametrize(
    ("names", "is_series"),
    [
        ("foo{n}.pt latest", True),
        ("it{n}/model.pt last", True),
        ("{t}/model.pt latest", False),
        ("exp_{n}/model.pt latest", False),
        ("foo{n}.pt", False),
    ],
)
def test_a_tracker_is_a_sign_if_it_moves_along(names, is_series):
    job = Learning()
    job.write("run/latest")
    job.save(names, range(1, 4))
    assert bool(job.learned) == is_series


def test_models_of_growing_size_are_no_series():
    job = Learning()
    for width in (128, 256, 384):
        job.write(f"model_{width}.pt", size=width * LARGE)
    assert job.learned == []


def test_other_files_with_the_numbers_of_saves_stay_out():
    job = Learning()
    for n in range(1, 5):
        job.save("G_{s}.pth preds_{s}.pt best_{s}.pth D_{s}.pth", [n], pause_s=30)
        job.save("late_{s}.json", [n], pause_s=30)
    assert job.group("run/G_500.pth").series == "run/{D_#,G_#}"
    assert not any(map(job.group, ["run/preds_500.pt", "run/late_500.json", "G_500.pth"]))


def test_a_series_gains_stems_and_loses_none():
    job = Learning()
    job.save("G_{s}.pth D_{s}.pth", range(1, 4))
    job.save("G_{s}.pth ema_{s}.pth", range(4, 7))
    assert job.group("run/D_500.pth").series == "run/{D_#,G_#,ema_#}"
    assert series_by_stem(reversed(job.learned)) == job.lessons.learned


@pytest.mark.parametrize(
    ("lesson", "key"), [("r/snap#", "r/snap7/a"), ("r/model_0.#", "r/model_0.7.pt")]
)
def test_a_lesson_of_an_earlier_release_keeps_its_names(lesson, key):
    group = recognise(key, None, Lessons(learned=series_by_stem([lesson])))
    assert (group.series, group.name) == (lesson, lesson.replace("#", "7"))


@pytest.mark.parametrize("names", [each for each in SAVES if "rank_0/" not in each])
def test_a_pointer_to_any_entry_names_its_save(names):
    job = Learning()
    *_, old, new = job.save(names, range(1, 5))
    back, leaving = job.group(old[0]), job.group(new[0])
    tracker = f"{back.directory}/latest"
    text, wanted = (job.group(keys[-1]).entry.rpartition("/")[2] for keys in (new, old))
    assert mentions(tracker, text, leaving) and not mentions(tracker, text, back)
    assert retarget(tracker, text, leaving, back) == wanted


def test_a_flood_of_names_is_bounded_and_hides_no_job(monkeypatch):
    monkeypatch.setattr(learning, "MAX_DIRECTORIES", 10)
    job = Learning()
    for n in range(1, 4):
        job.save("model_{s}.pt", [n])
        for number in range(100):
            job.write(f"flood/a{n}{number}_1.pt")
    assert job.learned == ["run/{model_#}"]
    assert max(map(len, job.learner._trails.values())) == learning.MAX_STEMS
    job.save("{n}/a_1.pt", range(20))
    assert len(job.learner._trails) == 10


def test_any_name_can_be_learned_and_grouped():
    rng = random.Random(1)
    words = "model best rank0 gpu -of- _ - . .pt 0 0.5 500 {n} {s} {s} ٣ ² é # , {{ * /".split(" ")
    for _ in range(1000):
        job, name = Learning(), "".join(rng.choices(words, k=rng.randint(1, 6)))
        for keys in job.save(f"{name}.pt model_{{s}}.pt", range(1, 5), keep=rng.randrange(2)):
            for key in keys:
                if group := job.group(key):
                    assert f"{key}/".startswith(group.entry + "/"), key
                    assert group.name.endswith(group.label), key
