"""The guess from which checkpoint a job resumes, in a real directory."""

import os
import subprocess

import pytest

from fs.checkpoints.shares import Share, names_in
from fs.policy.resume_search import MAX_CALLS, RUN_NAMES, ResumeSearch, StoredSave
from fs.policy.rules import Policy
from fs.storage.directory.store import DirectoryStore
from fs.storage.manifests import ListedFile, Manifest, manifest_key, write_record


def expand(pattern):
    return subprocess.check_output(["bash", "-c", f"echo {pattern}"], text=True).split()


def fill(top, saves):
    """Each word of *saves* is an hour later than the one before. A file has 1 MiB, or the text after its ":"."""
    for hour, pattern in enumerate(saves.split(), 1):
        for name, is_small, text in (word.partition(":") for word in expand(pattern)):
            (top / name).parent.mkdir(parents=True, exist_ok=True)
            (top / name).write_text(text)
            if not is_small:
                os.truncate(top / name, 1 << 20)
            os.utime(top / name, (3600 * hour, 3600 * hour))


def search(top, command="", place=(0, 1), is_shown=bool, before_call=lambda: None):
    store, names = DirectoryStore(str(top)), names_in([command])
    save = ResumeSearch(
        store, Policy(), names, *place, is_shown=is_shown, before_call=before_call
    ).find()
    return save.share if save else ([], [])


DCP = "{__{0,1}_0.distcp,.metadata:x}"
SHARDS = "{__{0,1}_0.distcp,.metadata}"


@pytest.mark.parametrize(
    ("saves", "command", "expected"),
    [
        ("step_10/a.pt step_9/a.pt", "", "step_10/a.pt"),
        (f"step_1/{DCP} step_2/__{{0,1}}_0.distcp", "", f"step_1/{SHARDS}"),
        (f"100/{DCP} 200/{DCP} 300/__0_0.distcp", "--steps 100", f"200/{SHARDS}"),
        (DCP, "", SHARDS),
        (f"last/{{model,optim}}/{DCP}", "", "last/{model,optim}/__{0,1}_0.distcp"),
        ("step_1/rank_{0,1}.pt step_2/rank_0.pt", "", "step_1/rank_{0,1}.pt"),
        ("step_1/a.pt step_2.tmp/a.pt", "", "step_1/a.pt"),
        ("step_{1..9}/a.pt latest:step_2", "", "step_2/a.pt"),
        ("{model,optim}/step_{1,2}.pt", "", "{model,optim}/step_2.pt"),
        ("{G,D}_{500,1000}.pth", "", "{G,D}_1000.pth"),
        ("ckpt_7b/step_{1,2}/a.pt", "", "ckpt_7b/step_2/a.pt"),
        ("init.pt {model,optim}.pt best.pt model.pt.tmp train.log", "", "{model,optim}.pt"),
        ("{last,epoch=3}.ckpt", "", "last.ckpt"),
        ("state{,_prev}.cpt traj.xtc", "", "state.cpt"),
        ("out/ckpt.pt data/{train.bin,shard_{0,1}.pt}", "--data data", "out/ckpt.pt"),
        ("ckpt/step_1.pt ckpt/plots/grid.png", "", "ckpt/step_1.pt"),
        ("{step_1/a.pt,ema.pt,hf/model.safetensors}", "", "step_1/a.pt"),
        ("net_0.pt net_1.pt net_2.pt", "", "net_2.pt"),
        ("out/last.pt data/{a..h}/{a..h}/{a..h}/x:", "--data data", "out/last.pt"),
        ("base/model.safetensors step_9/a.pt", "--init base", "step_9/a.pt"),
        ("step_8/{model,ema}.pt step_9/model.pt", "", "step_9/model.pt"),
        ("a/step_9.pt b/step_1.pt", "", "b/step_1.pt"),
        ("runs/a/step_9.pt runs/b/step_1.pt", "--out=$D/runs/a", "runs/a/step_9.pt"),
        ("step_{1,2}/a.pt", "--resume step_1", "step_1/a.pt"),
        ("best.pt last.pt", "eval.py ckpt=best.pt", "best.pt"),
        ("step_1.pt:small video.mp4 .ckptfs-aside/1/step_2.pt", "", ""),
    ],
)
def test_search_finds_the_save_that_a_job_will_load(tmp_path, saves, command, expected):
    fill(tmp_path, saves)
    own, common = search(tmp_path, command)
    assert sorted(own + common) == sorted(expand(expected))


@pytest.mark.parametrize(
    ("saves", "own", "common"),
    [
        ("step_1/{__{0..11}_0.distcp,.metadata}", "step_1/__{4..7}_0.distcp", "step_1/.metadata"),
        ("rank_{0..2}/step_{1,2}.pt", "rank_1/step_2.pt", ""),
        ("iter_1/mp_rank_0{0..2}/part_{0,1}.pt", "iter_1/mp_rank_01/part_{0,1}.pt", ""),
        ("{model,state_{0..2}}.pt", "state_1.pt", "model.pt"),
        ("model-0000{1,2}-of-00002.safetensors", "", "model-0000{1,2}-of-00002.safetensors"),
    ],
)
def test_second_of_three_nodes_gets_the_files_of_its_ranks(tmp_path, saves, own, common):
    fill(tmp_path, saves)
    assert search(tmp_path, place=(1, 3)) == (expand(own), expand(common))


def test_save_that_a_recovery_has_moved_is_left_out(tmp_path):
    fill(tmp_path, "step_{1,2}.pt")
    assert search(tmp_path, is_shown="step_2.pt".__ne__) == ([], ["step_1.pt"])


def test_manifest_leads_through_a_large_directory(tmp_path):
    fill(tmp_path, f"data/{{1..{RUN_NAMES}}}: run_{{1..80}}/{{a,b,c}}/x.pt run_1/field.dat")
    file = ListedFile("run_1/field.dat", 1 << 20, 1, 1, 0o100644, 0, 0)
    manifest = Manifest(1, "run_1/*", True, ("run_1/",), files=(file,))
    write_record(DirectoryStore(str(tmp_path)), manifest_key(manifest.series), manifest)
    calls = []
    assert search(tmp_path, before_call=lambda: calls.append(1)) == ([], [file.path])
    assert len(calls) < 2 * MAX_CALLS


@pytest.mark.parametrize(
    ("entries", "key", "is_other"),
    [
        ("step_2.pt", "step_1.pt", True),
        ("run/checkpoint-20/", "run/checkpoint-200/model.safetensors", True),
        ("rank_0/step_2.pt", "rank_1/step_1.pt", True),
        ("rank_0/step_2.pt", "rank_1/step_2.pt", False),
        ("checkpoint_0.pt checkpoint_1.pt", "checkpoint_1.pt", False),
        ("step_2/", "teacher/step_1/model.pt", False),
        ("step_2/", "base/model.pt", False),
        ("", "step_1.pt", False),
    ],
)
def test_only_a_save_of_the_same_series_is_another_step(entries, key, is_other):
    assert StoredSave(tuple(entries.split(" ")), 1, Share([], [])).is_other_step(key) == is_other
