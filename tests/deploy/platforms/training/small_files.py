"""Programs that change small files from three nodes at once. `pytest -s` prints their times beside the control's."""

import statistics

import pytest

from tests.deploy.platforms.training.team import Team, files_in

STEPS = 40

pytestmark = pytest.mark.mount


def run_twice(team: Team, script: str, call: str):
    """Returns the results of the ranks on a plain directory, and on three nodes."""
    team.create_cluster([1, 2, 3])
    both = []
    for place, paths in (("plain", [team.home / "run"] * 3), ("ckptfs", team.paths("run"))):
        both.append(team.start(script, *paths, "--steps", STEPS).finish())
        lengths_ms = [1000 * each for result in both[-1] for each in result.pop("lengths_s")]
        median, most = statistics.median(lengths_ms), max(lengths_ms)
        print(f"{call}, {place}: median {median:.1f} ms, at most {most:.0f} ms")
    return both


def test_all_nodes_read_what_all_log_with_mlflow(team: Team) -> None:
    control, results = run_twice(team, "with_mlflow.py", "log_metric")
    metrics = {f"loss{rank}": [rank + step / 8 for step in range(STEPS)] for rank in range(3)}
    assert [result["read"]["metrics"] for result in results] == [metrics] * 3
    assert results == control
    assert len(team.check_same_everywhere("run")) == len(files_in(team.home / "run"))


def test_all_ranks_save_one_tokenizer(team: Team) -> None:
    control, results = run_twice(team, "with_trainer.py", "save_pretrained")
    assert results == control and len(results) == 3
    saved, expected = (
        {name: data for name, data in files.items() if "tokenizer" in name}
        for files in (team.check_same_everywhere("run"), files_in(team.home / "run"))
    )
    assert saved == expected and "final/tokenizer.json" in saved
