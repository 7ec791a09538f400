"""`ckptfs run --commit` on one node: the preview, a restart at once, and the line about the undone save."""

import json
import sys

import pytest

from mount.cli.whatif import loses_quorum
from mount.config import loader
from mount.config.settings import ConfigError

JOB = """import os, subprocess, sys
def save(step, *names):
    for name in names:
        with open(name, "w") as file:
            file.write(step * (1 if name == "meta.json" else 200_000))
def ckptfs(*words):
    return subprocess.run([sys.argv[1], *words], check=True, stdout=subprocess.PIPE, text=True).stdout
save("1", "model.pt", "optim.pt", "meta.json")
ckptfs("wait", ".")
print(ckptfs("whatif", ".", "--lose", "all"))
save("2", "model.pt")
with open(os.environ["SHARED"] + "/preview", "w") as file:
    file.write(ckptfs("whatif", ".", "--json"))
sys.exit(1)
"""


@pytest.mark.mount
def test_a_job_restarts_at_once_from_its_committed_save(site):
    (site.base / "job.py").write_text(JOB)
    job = f'{sys.executable} "$SHARED/job.py" {sys.prefix}/bin/ckptfs'
    script = f'cd "$CKPTFS_DIR"; {job} || echo "loaded $(head -qc1 model.pt optim.pt)"'
    output = " ".join(site.start(script, "--commit", "meta.json").succeeds().split())
    assert "a save ends with meta.json (declared with `commit`)" in output
    assert "without all: no file would be lost" in output
    kill = json.loads((site.base / "preview").read_text())["jobs"][0]["outcomes"][0]
    assert (kill["evidence"], kill["is_undone"], kill["paths"]) == ("declared", True, ["model.pt"])
    assert "loaded 11" in output
    assert output.count("a save was undone") == 1


RESTARTS = """import glob, os, subprocess, sys, time
def start(function, *arguments):
    return os.fork() or os._exit(function(*arguments))
def save(step, *names):
    for name in names:
        with open(name, "w") as file:
            file.write(step * (1 if name == "meta.json" else 200_000))
def train():
    save("1", "model.pt", "optim.pt", "meta.json")
    subprocess.run([sys.argv[1], "wait", "."], check=True)
    save("2", "model.pt", "optim.pt")
    return 1
def load(delay_s):
    time.sleep(delay_s)
    steps = {open(name).read(1) for name in ("model.pt", "optim.pt")}
    aside = {open(name).read(1) for name in glob.glob(".ckptfs-aside/*/model.pt")}
    return (steps, aside) != ({"1"}, {"2"})
for _ in range(3):
    os.waitpid(start(train), 0)
    ranks = [start(load, rank * 0.002) for rank in range(40)]
    print("wrong:", sum(bool(os.waitpid(pid, 0)[1]) for pid in ranks), flush=True)
"""


@pytest.mark.long
@pytest.mark.mount
def test_an_open_at_any_moment_of_a_recovery_finds_the_whole_save(site):
    (site.base / "job.py").write_text(RESTARTS)
    script = f'cd "$CKPTFS_DIR"; {sys.executable} "$SHARED/job.py" {sys.prefix}/bin/ckptfs'
    output = site.start(script, "--commit", "meta.json").succeeds()
    assert output.count("wrong: 0") == 3, output


def test_the_flag_applies_where_no_rule_has_a_commit(tmp_path):
    (path := tmp_path / "c.toml").write_text(
        '[[rules]]\npath = "a"\ncommit = "done"\n[[rules]]\npath = "b"\nkeep = 1'
    )
    rules = loader.load(path, {"commit": "end"}).rules
    assert [(one.path, one.commit) for one in rules] == [("a", "done"), ("b", "end"), ("**", "end")]


@pytest.mark.parametrize("name", ["", " ", "*", "..", "run/meta.json", "a\0", "x" * 256])
def test_a_commit_must_name_a_file(name):
    with pytest.raises(ConfigError, match=r"commit .*meta\.json"):
        loader.load(None, {"commit": name})


@pytest.mark.parametrize(
    ("dead", "lose", "is_lost"),
    [("", "a", False), ("", "a x", False), ("", "a b", True), ("c", "a", True), ("", "all", True)],
)
def test_whatif_counts_the_live_members_of_etcd(dead, lose, is_lost):
    members = [{"node": name, "alive": name != dead} for name in "abc"]
    assert loses_quorum(members, lose.split()) == is_lost
