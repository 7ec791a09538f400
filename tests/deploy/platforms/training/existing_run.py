"""A team moves a run of the Trainer that is in its bucket to ckptfs, as docs/mount-with-s3.md describes."""

import json
import os
import urllib.request
from urllib.parse import urlencode

import pytest

from tests.deploy.platforms.training.team import USER, Team, files_in
from tests.support.services.rgw import free_ports

FIRST_STEPS, PAUSES, LAST_STEP = 8, (10, 14, 19), 24

pytestmark = [pytest.mark.mount, pytest.mark.timeout(1200)]


def points_in_tensorboard(port: int) -> list[tuple[int, float]]:
    """Returns the steps and losses of all runs that a TensorBoard shows."""
    opener = urllib.request.build_opener(urllib.request.ProxyHandler({}))

    def get(path: str, **query: str):
        url = f"http://127.0.0.1:{port}/data/plugin/scalars/{path}?{urlencode(query)}"
        with opener.open(url) as answer:
            return json.load(answer)

    try:
        runs = [run for run, tags in get("tags").items() if "train/loss" in tags]
        points = [point for run in runs for point in get("scalars", run=run, tag="train/loss")]
    except OSError:  # it is starting
        return []
    return sorted((step, loss) for _, step, loss in points)


def test_user_resumes_a_run_of_the_bucket(team: Team) -> None:
    control, store = team.home / "run", f"s3://{team.bucket}/team"
    team.start("with_trainer.py", *[control] * 3, "--steps", FIRST_STEPS).finish()
    team.aws("s3", "sync", control, f"{store}/run")
    expected = team.start("with_trainer.py", *[control] * 3, "--steps", LAST_STEP).finish()
    state = json.loads((control / f"checkpoint-{LAST_STEP}/trainer_state.json").read_text())
    losses = [(entry["step"], pytest.approx(entry["loss"])) for entry in state["log_history"]]
    assert len(losses) == LAST_STEP

    team.create_cluster([1, 2, 3])
    team.type(1, f"chown -R {USER.pw_name} /ckpt/run && chmod -R go-w /ckpt/run")
    runs, ports = team.paths("run"), free_ports(2)
    # TensorBoard has two readers: the default one, and the one in Python for machines that lack it.
    boards = {
        port: team.start(
            *("-m", "tensorboard.main", "--logdir", run, "--host", "127.0.0.1", "--port", port),
            *options,
        )
        for run, port, options in zip(runs[1:], ports, ([], ["--load_fast=false"]), strict=True)
    }

    def wait_for_points(step: int) -> None:
        for port, board in boards.items():
            board.wait_until(
                lambda port=port: points_in_tensorboard(port) == losses[:step],
                f"{step} points in the TensorBoard on port {port}",
            )

    wait_for_points(FIRST_STEPS)
    job = team.start("with_trainer.py", *runs, "--steps", LAST_STEP, "--pause", *PAUSES)
    model = team.paths("models/tiny")[2]
    names = set(os.listdir(control / "final"))
    for step in PAUSES:
        wait_for_points(step)
        if step == PAUSES[0]:
            assert not model.exists()
            team.aws("s3", "cp", "--recursive", control / "final", f"{store}/models/tiny")
        if step == PAUSES[-1]:
            job.wait_until(lambda: model.exists() and set(os.listdir(model)) == names, "the model")
            (loaded,) = team.start("load_model.py", model).finish()
            assert loaded["weights"] == expected[0]["weights"]
        (team.home / f"continue-{step}").touch()

    assert [result["weights"] for result in job.finish()] == [expected[0]["weights"]] * 3
    assert job.resumed_steps() == [FIRST_STEPS] * 3
    wait_for_points(LAST_STEP)
    assert sorted(os.listdir(runs[0])) == ["checkpoint-20", "checkpoint-24", "final", "runs"]
    saved, wanted = team.check_same_everywhere("run"), files_in(control)
    assert saved["final/model.safetensors"] == wanted["final/model.safetensors"]
    assert len(saved) == len(wanted)  # the names of the logs differ
