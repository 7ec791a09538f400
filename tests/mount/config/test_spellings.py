"""Settings, rules and options of mount(8) as people type them, and files as editors save them."""

import contextlib
import fnmatch
import json
import os
import random
import re
import shutil
import subprocess
from pathlib import Path

import pytest

from fs.errors import CkptfsError
from fs.policy.durations import InvalidDuration, parse_duration_s
from fs.policy.rules import Policy, Rule, parse_persist, parse_retain
from mount import fstab
from mount.config.loader import load_all, load_with_overrides, variables
from mount.config.settings import ConfigError, parse_size
from mount.config.spellings import normalise
from mount.console.output import Duration, duration_text
from mount.gateway import dcp_metadata
from tests.support.harness import Mount

SAMPLE = 'size = "1Gi"\nmode = 1777\nlease_s = "1m"\n[[rules]]\npath = "é/*.{pt,bin}"\nretain = "30 days"'


@pytest.fixture
def load(tmp_path):
    def load_text(text):
        path = tmp_path / "c.toml"
        path.write_bytes(text if isinstance(text, bytes) else text.encode())
        return load_with_overrides(path, [])

    return load_text


@pytest.mark.parametrize(
    ("key", "typed", "value"),
    [
        ("durable", " S3://Bucket/Run\r", "s3://Bucket/Run"),
        ("durable", "/data//my run/", "file:///data/my run"),
        ("durable", "~/store", "file:///home/u/store"),
        ("durable", "FILE://~/store", "file:///home/u/store"),
        ("cluster", "https://a:1/, HTTPS://b:2/Prod/", "etcds://a:1,b:2/Prod"),
        ("cluster", "http://[::1]:1,b/", "etcd://[::1]:1,b"),
        ("log_level", "INFO", "info"),
        ("log_level", "Warn ", "warning"),
        ("umount_drain_s", "1h30m", 5400),
        ("replicas", " 2", 2),
        ("read_only", "Yes ", True),
        ("domain", "Rack = R1, zone=a,", {"rack": "R1", "zone": "a"}),
        ("metrics", "http://localhost:1/metrics", "localhost:1"),
        ("metrics", "Off", ""),
        ("metrics", "none", ""),
        ("metrics", "true", "127.0.0.1:9469"),
        ("preemption_command", "test -e A\\ ", "test -e A\\ "),
    ],
)
def test_files_flags_and_variables_agree(load, monkeypatch, key, typed, value):
    monkeypatch.setenv("HOME", "/home/u")
    for loaded in (
        load(f"{key} = {json.dumps(typed)}"),
        load_all(None, {key: typed}, None, {}),
        load_all(None, {}, None, {variables()[key]: typed}),
    ):
        assert getattr(loaded.settings, key) == value
    assert normalise(key, value) == value


def test_relative_store_is_the_same_at_a_reload(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    given = load_all(None, {"durable": "./store"}, None, {}).given
    monkeypatch.chdir("/")
    assert load_with_overrides(None, given).settings.durable == f"file://{tmp_path}/store"
    with pytest.raises(ConfigError, match="s3://BUCKET"):
        load_all(None, {"durable": "bucket/run"}, None, {})


@pytest.mark.parametrize("typed", ["64Gi", "64 gi", "64GB", "65536Mi", ".0625Ti"])
def test_sizes(typed):
    assert parse_size(typed, 0) == 64 << 30


@pytest.mark.parametrize("typed", ["1777", "01777", "0o1777", "'1777'"])
def test_mode_is_octal(load, typed):
    settings = load(f"mode = {typed} # it's open\npreemption_command = '''\nmode=1'''").settings
    assert settings.root_attributes() == {"mode": 0o1777}
    assert settings.preemption_command == "mode=1"


@pytest.mark.parametrize(
    ("typed", "seconds"),
    [
        ("1h30m", 5400),
        ("1 hour, 30 min", 5400),
        ("30 Days", 30 * 86400),
        ("2w", 14 * 86400),
        ("500ms", 0.5),
    ],
)
def test_durations_are_the_same_everywhere(typed, seconds):
    assert Duration().convert(typed, None, None) == normalise("lease_s", typed) == seconds
    assert parse_retain(typed).for_ns == parse_persist(f"every {typed}").every_ns == seconds * 1e9


@pytest.mark.parametrize(
    "typed", ["", "h", "1h30", "1,5h", "-1s", "1:30", "6 months", "nan", "1.2.3s", "9" * 400 + "s"]
)
def test_ambiguous_durations_are_refused(typed):
    with pytest.raises(InvalidDuration):
        parse_duration_s(typed)


def test_printed_durations_can_be_typed():
    for minutes in random.Random(1).sample(range(1440), 200):
        assert parse_duration_s(duration_text(minutes * 60)) == minutes * 60


def test_warnings_name_their_setting_once(load):
    def label(loaded):
        return re.split(r": '?6M", loaded.warnings[0])[0]

    assert label(load_all(None, {"lease_s": "6M"}, None, {})) == "--lease-s"
    assert label(load_all(None, {}, None, {"CKPTFS_LEASE_S": "6M"})) == "CKPTFS_LEASE_S"
    assert label(load('lease_s = "6M"')).endswith("c.toml: lease_s")


def test_errors_explain_a_setting_without_markdown(load):
    with pytest.raises(ConfigError, match=r"64GiB, or 50% .* less while less is free\)$"):
        load("size = 8")


def test_doubtful_values_get_warnings(load, capsys):
    assert load(SAMPLE + '\nmax_age = "1H30M"').warnings == ()
    warnings = load("lease_s = '6M'\n[[rules]]\npath = 'step_\\d+'\nretain = '6M'").warnings
    assert ["6M means 6 minutes" in warning for warning in warnings] == [True, True, False]
    assert "no special meaning" in warnings[2]
    assert Duration().convert("6M", None, None) == 360
    assert "6 minutes" in capsys.readouterr().err


@pytest.mark.parametrize(
    ("pattern", "matching", "others"),
    [
        ("step_[0-9]*", "step_1/w a/step_20", "step_x"),
        ("*.{pt, bin}", "a.pt x/b.bin", "a.pth"),
        ("{a,b/{c,d}}", "x/a b/d/f", "x/b/c b/e"),
        ("cafe\u0301", "caf\u00e9/f cafe\u0301/f", "cafe"),
        ("a[^x]b", "ayb", "axb a/b"),
        ("r{08..10}[[:alpha:]]", "r08a r10Z", "r8a r11a r081"),
        ("lr[0.1]{x", "lr[0.1]{x lr0{x", "lr2{x"),
    ],
)
def test_classes_and_braces(pattern, matching, others):
    policy = Policy([Rule(pattern)])
    assert [
        key for key in f"{matching} {others}".split() if policy.rule_for(key).number
    ] == matching.split()


def test_random_classes_match_as_in_fnmatch():
    rng = random.Random(1)
    for _ in range(500):
        pattern = "".join(rng.choices([*"ab1-!?[[]]", "[a-c]", "[!1]"], k=rng.randint(1, 5)))
        policy = Policy([Rule(pattern)])
        for _ in range(30):
            name = "".join(rng.choices("ab1-!]", k=rng.randint(1, 3)))
            assert bool(policy.rule_for(name).number) == fnmatch.fnmatchcase(name, pattern), (
                pattern,
                name,
            )


@pytest.mark.parametrize("encoding", ["utf-8-sig", "utf-16"])
@pytest.mark.parametrize("newline", ["\r\n", "\r"])
def test_byte_order_marks_and_line_ends(load, encoding, newline):
    assert load(SAMPLE.replace("\n", newline).encode(encoding)).settings == load(SAMPLE).settings


REFUSED = {
    "larger than 1 MiB": "#" * (2 << 20),
    "nested": "a = " + "[" * 100_000,
    "too deeply": "a." * 100_000 + "a = 1",
    "at most 1000": "[[rules]]\npath = 'a'\n" * 1001,
    "120 KiB": f"preemption_command = '{'x' * 200_000}'",
    "1024 paths": f"[[rules]]\npath = '{'{a,b}' * 40}'",
    "4300 digits": "replicas = " + "9" * 5000,
    "write a size": f"size = '{'9' * 400}'",
    "line 2 is not UTF-8": b"\n# \xe9",
    "line 1.*```toml": "```toml",
    "NUL": 'tls = "/a\\u0000"',
    "not valid TOML.*size = 64Gi": "size = 64Gi",
    "u201c": "size = \u201c1G\u201d",
    "double brackets": "[rules]\npath = 'a'",
    "same scheme": "cluster = 'https://a,http://b'",
}


@pytest.mark.parametrize("message", REFUSED)
def test_refusals_name_the_limit_or_remedy(load, message):
    with pytest.raises(ConfigError, match=message):
        load(REFUSED[message])


def test_huge_metadata_of_the_gateway_is_refused(tmp_path):
    with open(tmp_path / "sparse", "wb") as file:
        file.truncate(dcp_metadata.MAX_BYTES + 1)
    with pytest.raises(ValueError, match="larger than 1 GiB"):
        dcp_metadata.read_file(tmp_path / "sparse")


def test_endless_file_is_refused():
    with pytest.raises(ConfigError, match="1 MiB"):
        load_with_overrides(Path("/dev/zero"), [])


def test_damaged_files_load_or_get_a_config_error(load):
    rng, valid = random.Random(1), 0
    for _ in range(1000):
        characters = list(SAMPLE)
        for _ in range(rng.randint(1, 2)):
            characters[rng.randrange(len(SAMPLE))] = rng.choice("[]{}\"'\\,.=#/~ \n\0²9M")
        with contextlib.suppress(ConfigError):
            load("".join(characters)).check_consistent()
            valid += 1
    assert 0 < valid < 1000


@pytest.mark.parametrize(
    ("options", "flags"),
    [
        ("-o ro,noexec", "--read-only --noexec"),
        ("-o ro,noexec,exec -w", ""),
        ("-fnv -ouid=7,gid=8", "--dry-run --owner 7:8"),
        ("-o gid=8,force_plain=yes", "--force-plain --owner :8"),
        (
            "-o cluster=etcds://a:1,b:2,c/x,nofail,nonempty",
            "--cluster etcds://a:1,b:2,c/x --nonempty",
        ),
        ("-o domain=rack=r,zone=z,domain=host=h", "--domain rack=r,zone=z,host=h"),
        ('-o durable="/a,b"', "--durable /a,b"),
    ],
)
def test_fstab_options_are_honoured(options, flags):
    assert fstab.translate(["ckptfs", "/c", *options.split()])[2:] == flags.split()


@pytest.mark.parametrize("source", ["S3://bucket/run", "/data/store", "~/store"])
def test_source_in_fstab_names_the_store(source):
    assert fstab.translate([source, "/c"])[2:] == ["--durable", source]


@pytest.mark.parametrize("name", ["sync", "remount", "umask", "lease_s", "nofial", "size"])
def test_fstab_options_are_refused_by_name(name):
    with pytest.raises(CkptfsError, match=f"option '{name}'"):
        fstab.translate(["ckptfs", "/c", "-o", f"cluster=etcd://a,{name}"])


def test_options_that_are_not_applied_are_named(capsys):
    assert fstab.translate(["ckptfs", "/c", "-so", "suid,sync"]) == ["mount", "/c"]
    assert capsys.readouterr().err.count("is not applied") == 2


@pytest.mark.mount
def test_fstab_options_reach_the_kernel():
    mount = Mount.prepare()
    line = [mount.name, str(mount.path), "-o", "size=64Mi,noexec,uid=7,mode=1777"]
    try:
        mount.cli(*fstab.translate([*line, "-f"]))
        assert not os.path.ismount(mount.path)
        mount.cli(*fstab.translate(line))
        assert (mount.path.stat().st_uid, mount.path.stat().st_mode) == (7, 0o41777)
        program = shutil.copy("/bin/true", mount.path)
        with pytest.raises(PermissionError):
            subprocess.run([program], check=True)
        mount.umount(discard=False)
        mount.cli(*fstab.translate([*line, "-o", "ro"]))
        with pytest.raises(OSError, match="Read-only"):
            os.unlink(program)
    finally:
        mount.close()
