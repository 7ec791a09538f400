"""`ckptfs.latest` names the newest save or raises, unless nothing can be a save. Commands outlive their worker."""

import itertools
import json
import os

import pytest

from mount.cli import main
from mount.cli.checkpoints import latest
from mount.launcher import api
from mount.protocol import calls, client
from tests.fs.checkpoints.test_checkpoint_formats import archive
from tests.support.harness import Mount

pytestmark = pytest.mark.mount
WHOLE = archive(tensor_bytes=30_000)
CONTENTS = {"": WHOLE, "torn": WHOLE[:-9], "third": archive(tensor_bytes=10_000), "text": b"{}"}
# files in the order of their times, and the answer; "!" and the file that an error names
RUNS = {
    "config.json:text train.log checkpoint.py plot.png .git/pack tokenizer.json job.id:text": None,
    "step_1.pt:torn step_2.pt.tmp step_3.tmp/model.pt": None,
    "model.txt": "!model.txt",
    "xgb_model.json": "!xgb_model.json",
    "temp_checkpoint.pt": "!temp_checkpoint.pt",
    "step_9.pt stage2/step_5.pt": "!stage2/step_5.pt",
    "step_1.pt checkpoint.pth": "!checkpoint.pth",
    "step_1.pt eval/embeddings.pt": "step_1.pt",
    "step_1.pt embeddings.npy eval/predictions.npy samples.zip": "step_1.pt",
    "step_1.pt out/theta.npy": "!out/theta.npy",
    "step_1.pt checkpoint/embeddings.npy": "!checkpoint/embeddings.npy",
    "step_1/embeddings.npy embeddings.npy": "!embeddings.npy",
    "embeddings.npy:text": "!embeddings.npy",
    "tmp/last.pt": "!tmp/last.pt",
    "agent.zip:third": "!agent.zip",
    "step_1.pt:torn step_2.pt:torn": "!step_2.pt",
    "checkpoints/step_100.pt checkpoints/step_200.pt": "!checkpoints/step_200.pt",
    "a/b/c/weights/last.pt": "!a/b/c/weights/last.pt",
    "checkpoint/__0_0.distcp": "!checkpoint/__0_0.distcp",
    "model_100.pt model_200.pt": "!model_200.pt",
    "net.dat step_1.pt:torn": "!net.dat",
    "state.json:text": "!state.json",
    "ckpt_7b/last.ckpt": "!ckpt_7b/last.ckpt",
    "step=1.ckpt last.ckpt": "last.ckpt",
    "step=1.ckpt last.ckpt last-v1.ckpt": "last-v1.ckpt",
    "last.ckpt step=1.ckpt": "step=1.ckpt",
    "step=1.ckpt last.ckpt:torn": "step=1.ckpt",
    "step=1.ckpt last.ckpt:third": "!last.ckpt",
    "step_1.pt interrupted.pt": "!interrupted.pt",
    "step_1/model.pt final/model.pt step_1/results.json:text": "!final/model.pt",
    "step_1/model.pt step_1/optimizer.pt model.pt": "step_1",
    "step_1/model.pt step_1/optimizer.pt:third final/model.pt": "step_1",
    "step_1/model.pt step_1/optim/state.pt:third model_final.pt": "step_1",
    "checkpoint-1/model.bin checkpoint-1/trainer_state.json:text pytorch_model.bin": "checkpoint-1",
    "opt_step_1/model.pt final/model.pt": "!final/model.pt",
    "step_1/model.pt step_1/optimizer.pt final/model.pt final/optimizer.pt": "!final/optimizer.pt",
    "step_1/model.pt:third step_1/optimizer.pt:third interrupted.pt": "!interrupted.pt",
    "step_1/model.pt step_1/optimizer.pt resumed/step_2/model.pt resumed/step_2/b.pt": "!resumed/step_2/b.pt",
    "step_1.pt resumed/step_2.pt": "!resumed/step_2.pt",
    "checkpoint-3.pt checkpoint-4.pt iter-3-avg-3.pt": "checkpoint-4.pt",
    "epoch-3.pt epoch-4.pt epoch-4-avg-2.pt:third": "epoch-4.pt",
    "step_3/model.pt step_4/model.pt swa_step_5/model.pt:third": "step_4",
    "checkpoint-3.pt checkpoint-4.pt iter-3-blend.pt:third": "checkpoint-4.pt",
    "step_1.pt avg_last.pt averaged/checkpoint.pt": "step_1.pt",
    "last.pt iter-3-avg-3.pt:third": "last.pt",
    "step_0.pt last.pt fed_avg_step_1.pt fed_avg_step_2.pt": "fed_avg_step_2.pt",
    "step=9.ckpt epoch=2-avg_loss=0.3.ckpt": "epoch=2-avg_loss=0.3.ckpt",
    "checkpoint-3.pt checkpoint-4.pt iter-3.pt": "iter-3.pt",
    "step_1.pt step_2.pt step_3.pt lora_step_1.pt:third lora_step_2.pt:third": "lora_step_2.pt",
    "step_300.pt step_400.pt lora_epoch_1.pt:third": "lora_epoch_1.pt",
    "step_1.pt best.pt model.onnx weights.pt:third ema/step_1.pt mlflow.db": "step_1.pt",
}


@pytest.fixture(scope="module")
def mount():
    mount = Mount.start()
    yield mount
    mount.close()


@pytest.fixture
def run(mount, monkeypatch, capsys, tmp_path):
    """An empty directory. The Python interface runs its commands in this process."""

    def run_here(arguments):
        main.run(main.cli, arguments)
        return json.loads(capsys.readouterr().out)

    monkeypatch.setenv("CKPTFS_RUN_DIR", str(mount.run_dir))
    monkeypatch.setattr(api, "_run", run_here)
    (mount.path / tmp_path.name).mkdir()
    return mount.path / tmp_path.name


def write(run, files):
    for minute, file in enumerate(files.split(), 1):
        name, _, kind = file.partition(":")
        (run / name).parent.mkdir(parents=True, exist_ok=True)
        (run / name).write_bytes(CONTENTS[kind])
        os.utime(run / name, (60 * minute,) * 2)


@pytest.mark.parametrize(("files", "answer"), RUNS.items())
def test_latest_is_the_newest_save_or_an_error(run, files, answer):
    write(run, files)
    if answer and answer.startswith("!"):
        with pytest.raises(api.Error, match=f": {answer[1:]} "):
            api.latest(run)
    else:
        found = api.latest(run)
        assert (found and os.path.relpath(found, run)) == answer


@pytest.mark.parametrize("limits", [(1, 100), (100, 4)], ids=["directories", "entries"])
def test_a_search_that_is_cut_short_proves_nothing(run, monkeypatch, limits):
    write(run, "plots/a.png plots/b.png plots/c.png")
    assert api.latest(run) is None
    monkeypatch.setattr(latest, "FULL_SEARCH", limits)
    with pytest.raises(api.Error, match="plots cannot be searched"):
        api.latest(run)


def test_a_link_or_a_less_safe_checkpoint_is_not_nothing(run):
    (run / "checkpoints").symlink_to("../elsewhere")
    with pytest.raises(api.Error, match="checkpoints may be a save"):
        api.latest(run)
    write(run, "step_1.pt")
    with pytest.raises(api.Error, match="not that safe yet"):
        api.latest(run, tier="durable")


@pytest.mark.parametrize("command", ["latest", "ls", "status"])
def test_a_command_outlives_its_worker_at_each_request(run, monkeypatch, command):
    write(run, "step_1/model.pt")
    replies, dies = client._replies, itertools.cycle([True, False])

    def dying(*arguments):
        if next(dies):
            raise client.ConnectionLost("the worker process died while answering")
        yield from replies(*arguments)

    monkeypatch.setattr(client, "_replies", dying)
    monkeypatch.setattr(calls, "RETRY_DELAY_S", 0.001)
    answer = api._run([command, "--json", str(run)])
    assert "error" not in answer
    assert "step_1" in json.dumps(answer)
