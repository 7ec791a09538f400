"""`ckptfs mount --dry-run` refuses the settings that a mount refuses."""

import pytest

from mount.cli import main


@pytest.fixture
def dry_run(tmp_path, monkeypatch):
    monkeypatch.setenv("CKPTFS_RUN_DIR", str(tmp_path / "run"))
    for name in ("mnt/store", "store"):
        (tmp_path / name).mkdir(parents=True)
    (tmp_path / "file").touch()
    before = sorted(tmp_path.rglob("*"))
    yield lambda *flags: main.run(main.cli, ["mount", f"{tmp_path}/mnt", "--dry-run", *flags])
    assert sorted(tmp_path.rglob("*")) == before


@pytest.mark.parametrize(
    ("store", "cause"),
    [
        ("missing", "does not exist"),
        ("file", "Not a directory"),
        ("mnt/store", "be inside it"),
        ("", "must not contain"),
    ],
)
def test_unusable_store_is_refused(dry_run, tmp_path, capsys, store, cause):
    assert dry_run("--durable", str(tmp_path / store)) == 1
    assert cause in capsys.readouterr().err


def test_size_must_fit_into_memory(dry_run, tmp_path, capsys):
    assert dry_run("--durable", f"{tmp_path}/store", "--size", "64MiB") == 0
    assert dry_run("--durable", f"{tmp_path}/store", "--size", "900000GiB") == 1
    assert "smaller --size" in capsys.readouterr().err
