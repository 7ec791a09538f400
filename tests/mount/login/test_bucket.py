"""`ls`, `latest`, `status` and `verify` on s3://BUCKET/PATH, with a key that can only read."""

import io
import json
import os
import signal
import subprocess
import sys
import time
import zipfile
from pathlib import Path

import ckptfs
import msgspec
import pytest

from fs.storage.base import OWNER_KEY
from fs.storage.intents import INTENTS, Intent, NameChange
from fs.storage.owner import Owner
from mount.cli.main import cli, run
from tests.support.services import s3_faults
from tests.support.waiting import DEADLINE_S, wait_until


def weights(size=2000):
    with zipfile.ZipFile(data := io.BytesIO(), "w") as archive:
        archive.writestr("model/data.pkl", b"\x80\x02}q\x00.")
        archive.writestr("model/data/0", os.urandom(size))
    return data.getvalue()


class Bucket:
    """A bucket on Ceph. Commands run in this process, through the proxy."""

    def __init__(self, rgw, reader, capsys):
        self.rgw, self.reader, self.capsys = rgw, reader, capsys
        self.name = rgw.new_bucket()
        self.url = f"s3://{self.name}/team"
        grant = {
            "Effect": "Allow",
            "Principal": "*",
            "Action": ["s3:ListBucket", "s3:GetObject"],
            "Resource": [f"arn:aws:s3:::{self.name}", f"arn:aws:s3:::{self.name}/*"],
        }
        policy = json.dumps({"Version": "2012-10-17", "Statement": [grant]})
        rgw.owner.put_bucket_policy(Bucket=self.name, Policy=policy)

    def put(self, key, data, age_s=0, **meta):
        meta = {"mtime-ns": str(time.time_ns() - age_s * 10**9)} | meta
        meta = {f"ckptfs-{name}": value for name, value in meta.items()}
        self.rgw.owner.put_object(Bucket=self.name, Key=f"team/{key}", Body=data, Metadata=meta)

    def own(self, *, released):
        owner = Owner("id", "the cluster", renewed_ns=time.time_ns(), released=released)
        self.put(OWNER_KEY, msgspec.json.encode(owner))

    def ask(self, command, path, status=0):
        self.capsys.readouterr()
        exit_status = run(cli, [command, f"{self.url}/{path}", "--json"])
        printed = self.capsys.readouterr()
        assert exit_status == status, printed
        return json.loads(printed.out)


@pytest.fixture(scope="module")
def reader(rgw):
    return rgw.add_user()


@pytest.fixture
def bucket(rgw, reader, proxy, monkeypatch, capsys):
    for name, value in (rgw.credentials_env(reader) | {"AWS_ENDPOINT_URL": proxy.url}).items():
        monkeypatch.setenv(name, value)
    handler = signal.getsignal(signal.SIGINT)
    yield Bucket(rgw, reader, capsys)
    signal.signal(signal.SIGINT, handler)


@pytest.mark.mount
def test_commands_read_what_a_mount_has_uploaded(bucket, rgw, proxy, make_mount):
    options = ["--durable", bucket.url, "--s3-endpoint", rgw.endpoint_url]
    mount = make_mount(extra_args=options, env=rgw.credentials_env())
    for step in (9, 10):
        (save := mount.path / f"run/step_{step}").mkdir(parents=True)
        for name in ("model.pt", "optim.pt"):
            (save / name).write_bytes(weights())
    (mount.path / "run/latest").symlink_to("step_10")
    mount.cli("persist", str(mount.path), "--wait")
    newest = f"{bucket.url}/run/step_10"

    on_mount = json.loads(mount.cli("latest", str(mount.path / "run"), "--json").stdout)
    answer = bucket.ask("latest", "run")
    assert (answer["path"], answer["job"]["state"]) == (newest, "running")
    assert all(answer[fact] == on_mount[fact] for fact in ("files", "size_bytes", "mtime_ns"))
    rows = [
        (row["name"], row["complete"], row["target"]) for row in bucket.ask("ls", "run")["entries"]
    ]
    assert rows == [("latest", None, "step_10"), ("step_9", True, ""), ("step_10", True, "")]
    status = bucket.ask("status", "run/")["run"]
    assert (status["in_store"]["name"], status["problems"]) == ("step_10", [])
    assert bucket.ask("verify", "run/latest")["outcomes"] == {"ok": 2}
    assert ckptfs.latest(f"{bucket.url}/run").path == newest
    assert [one.numbers for one in ckptfs.checkpoints(f"{bucket.url}/run")] == [(9,), (10,)]
    assert {request.method for request in proxy.requests} == {"GET", "HEAD"}

    mount.umount()
    key = {"Bucket": bucket.name, "Key": "team/run/step_10/model.pt"}
    rgw.owner.put_object(**key, Body=weights(), Metadata=rgw.owner.head_object(**key)["Metadata"])
    assert bucket.ask("verify", "run/step_10", 1)["outcomes"] == {"ok": 1, "damaged": 1}
    assert ckptfs.latest(f"{bucket.url}/none") is None
    assert ckptfs.checkpoints(f"{bucket.url}/none") == []


def test_latest_skips_cut_and_half_uploaded_saves(bucket):
    bucket.own(released=False)
    for step in (1, 2, 3):
        bucket.put(f"run/step_{step}/model.pt", weights()[: 1000 if step == 2 else None])
    changes = [NameChange(f"run/step_3/{name}.pt", meta={"a": "b"}) for name in ("model", "optim")]
    bucket.put(f"{INTENTS}1.json", msgspec.json.encode(Intent.of([], changes, is_whole=True)))
    assert bucket.ask("latest", "run")["path"] == f"{bucket.url}/run/step_1"


def test_order_is_that_of_writes_not_of_uploads(bucket):
    bucket.put("run/last.ckpt", weights())
    bucket.put("run/step=100.ckpt", weights(), age_s=600)
    assert bucket.ask("latest", "run")["path"] == f"{bucket.url}/run/last.ckpt"


def test_status_follows_the_pointer(bucket):
    bucket.put("run/global_step1/model.pt", weights())
    bucket.put("run/latest", b"global_step2")
    assert (
        "names global_step2, which does not exist"
        in bucket.ask("status", "run")["run"]["problems"][0]
    )


def test_status_above_runs_names_the_run(bucket):
    bucket.put("a/step_5/model.pt", weights(), age_s=600)
    bucket.put("b/step_2/model.pt", weights())
    for path, has_folder in (("", True), ("/b", False)):
        assert run(cli, ["status", bucket.url + path]) == 0
        text = " ".join(bucket.capsys.readouterr().out.split())
        assert "step_2" in text and ("in b/;" in text) == has_folder


def test_missing_run_is_unknown_while_a_mount_runs(bucket):
    bucket.own(released=False)
    error = bucket.ask("latest", "run", 7)["error"]
    assert "lacks the directory" in error and "the cluster is running" in error
    bucket.own(released=True)
    assert bucket.ask("latest", "run", 1)["error"].endswith("no such directory")


@pytest.mark.parametrize("word", ["owner", "intents", "step_2", "model.pt"])
def test_failed_request_never_names_an_older_save(bucket, proxy, word):
    bucket.own(released=True)
    for step in (1, 2):
        bucket.put(f"run/step_{step}/model.pt", weights())

    def is_chosen(request):
        return word in request.key + request.query.get("prefix", "")

    with proxy.inject(s3_faults.reset_before_body(), when=is_chosen, times=None):
        assert "cannot tell" in bucket.ask("latest", "run", 7)["error"]
    assert bucket.ask("latest", "run")["path"].endswith("step_2")


def test_ctrl_c_ends_the_wait_for_a_silent_bucket(bucket, proxy):
    proxy.inject(s3_faults.black_hole(), times=None)
    command = [sys.executable, "-m", "mount.cli.main", "latest", f"{bucket.url}/run"]
    signal.signal(signal.SIGINT, signal.default_int_handler)  # a child inherits an ignored one
    with subprocess.Popen(command) as process:
        wait_until(lambda: proxy.requests, "a request")
        process.send_signal(signal.SIGINT)
        assert process.wait(DEADLINE_S) == 130


def test_key_for_one_run_is_enough(bucket, proxy):
    bucket.own(released=True)
    bucket.put("run/step_1/model.pt", weights())

    def is_outside(request):
        return not (request.key or request.query.get("prefix", "")).startswith("team/run/")

    proxy.inject(s3_faults.access_denied(), when=is_outside, times=None)
    assert bucket.ask("latest", "run")["path"] == f"{bucket.url}/run/step_1"
    assert [row["name"] for row in bucket.ask("ls", "run")["entries"]] == ["step_1"]
    assert "AccessDenied" in bucket.ask("latest", "other", 7)["error"]


def test_latest_needs_no_fuse_and_lists_no_other_run(bucket, proxy, monkeypatch):
    monkeypatch.setitem(sys.modules, "pyfuse3", None)
    bucket.own(released=True)
    bucket.put("other/step_1/model.pt", b"")
    for step in range(10):
        bucket.put(f"run/step_{step}/model.pt", weights())
    assert bucket.ask("latest", "run")["path"].endswith("step_9")
    listed = {request.query.get("prefix") for request in proxy.requests}
    assert not listed & {"", "team/", "team/other/", "team/run/step_3/"}


def test_verify_reads_a_directory_store(tmp_path, capsys):
    (tmp_path / ".ckptfs-tier").mkdir()
    Path(tmp_path / "model.pt").write_bytes(weights()[:1000])
    assert run(cli, ["verify", str(tmp_path), "--json"]) == 1
    assert json.loads(capsys.readouterr().out)["outcomes"] == {"damaged": 1}
