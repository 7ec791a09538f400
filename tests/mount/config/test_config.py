"""Parsing and validation of settings, and the options of mount(8)."""

import json
from pathlib import Path

import msgspec
import pytest

from fs.errors import CkptfsError
from fs.policy.rules import Rule
from mount import fstab
from mount.config import active
from mount.config.loader import load, load_all, load_with_overrides, variables
from mount.config.reference import reference
from mount.config.settings import ConfigError, Settings, parse_size
from mount.system import mounts, run_dir


@pytest.mark.parametrize(
    ("text", "size_bytes"),
    [
        ("8GiB", 8 << 30),
        ("8g", 8 << 30),
        ("512M", 512 << 20),
        ("1.5 TiB", 3 << 39),
        ("1073741824", 1 << 30),
        ("50%", 32 << 30),
        ("12.5 %", 8 << 30),
    ],
)
def test_sizes(text: str, size_bytes: int) -> None:
    assert parse_size(text, 64 << 30) == size_bytes


@pytest.mark.parametrize("text", ["", "8GB8", "-1GiB", "0%", "101%", "many", "1MiB", "1e9"])
def test_bad_sizes(text: str) -> None:
    with pytest.raises(ConfigError, match="size"):
        parse_size(text, 64 << 30)


def test_flags_override_the_file(tmp_path: Path) -> None:
    path = tmp_path / "c.toml"
    path.write_text('size = "1GiB"\nname = "a"\nhang_timeout_s = 3.0\n')
    settings = load(path, {"size": "2GiB", "name": None})
    assert (settings.size, settings.name, settings.hang_timeout_s) == ("2GiB", "a", 3.0)
    assert load(None, {}).size == "50%"


@pytest.mark.parametrize("name", ["a/b", "..", "x" * 65, "a b"])
def test_invalid_names_are_refused(name: str) -> None:
    with pytest.raises(ConfigError, match="name"):
        load(None, {"name": name})


def test_default_names_are_valid_and_differ() -> None:
    paths = ["/ckpt", "/mnt/ckpt", "/mnt-ckpt/x", "/with space", "/", "/é" + "x" * 300]
    names = [run_dir.default_name(path) for path in paths]
    assert len(set(names)) == len(paths)
    for name in names:
        load(None, {"name": name})


def test_mount_8_options() -> None:
    line = ["ckptfs", "/ckpt", "-o", "rw,size=8GiB,require_passthrough,nofail,x-systemd.after=a"]
    want = ["mount", "/ckpt", "--size", "8GiB", "--require-passthrough"]
    assert fstab.translate(line) == want
    assert fstab.translate(["fast", "/ckpt", "-o", "rw"]) == [
        "mount",
        "/ckpt",
        "--name",
        "fast",
    ]
    assert fstab.translate(["ckptfs", "/c", "-n", "-t", "fuse.ckptfs"]) == ["mount", "/c"]
    with pytest.raises(CkptfsError, match="usage"):
        fstab.translate(["/ckpt"])


def test_mount_8_store_options() -> None:
    line = ["ckptfs", "/c", "-o", "durable=s3://bucket/run-7,s3_endpoint=http://store:9000"]
    want = ["mount", "/c", "--durable", "s3://bucket/run-7", "--s3-endpoint", "http://store:9000"]
    assert fstab.translate(line) == want


DURABLE = """durable = "s3://bucket/run"
part_size = "8MiB"
transfers = 4
reserve = "10%"

[s3]
region = "eu-west-1"

[[rules]]
path = "runs/**"
persist = "every 10m"
keep = 2

[[rules]]
path = "scratch"
persist = "never"
"""


def test_store_settings_for_the_worker(tmp_path: Path) -> None:
    path = tmp_path / "c.toml"
    path.write_text(DURABLE)
    settings = load(path, {}, {"endpoint_url": "http://store:9000", "region": None})
    found = msgspec.convert(json.loads(json.dumps(active.to_json_types(settings))), Settings)
    assert found == settings
    assert (found.durable, found.transfers) == ("s3://bucket/run", 4)
    assert found.s3 == {"region": "eu-west-1", "endpoint_url": "http://store:9000"}
    assert (found.part_bytes(), found.reserve_share()) == (8 << 20, 0.1)
    assert [rule.persist for rule in found.rules] == ["every 10m", "never"]


@pytest.mark.parametrize(
    ("toml", "message"),
    [
        ('durable = "ftp://x/y"', "durable: .* s3://BUCKET"),
        ("size = 64", r"size: expected a string in quotes, got a whole number \(.*64GiB"),
        ('metrics = "9469"', "metrics '9469': '9469' is not an address: write HOST:PORT"),
        ('[[rules]]\npath = "a"\n[[rules]]\npath = "b"\npersist = "rarely"', "rule 2: persist"),
        (
            '[[rules]]\npath = "a"\npresist = "x"',
            "rule 1: unknown key 'presist'; did you mean persist\\? known keys: path",
        ),
        ('[[rules]]\npersist = "never"', "rule 1: path is required"),
        ('[[rules]]\npath = "a"\nkeep = "x"', "rule 1 keep: expected a whole number"),
        ('[[rules]]\npath = "a"\nfsync = "x"', "rule 1 fsync: 'x': must be 'safe', 'local'"),
        ('[s3]\nregoin = "x"', r"\[s3\]: unknown key 'regoin'"),
        ("s3 = 5", "s3: expected a table"),
        ('part_size = "1MiB"', "part_size '1MiB': must be at least 5MiB"),
        ('part_size = "65MiB"', "part_size '65MiB': write 5MiB to 64MiB"),
        ('reserve = "90%"', "reserve '90%': write 0% to 50%"),
        ("full_wait_s = -1", "full_wait_s = -1.0: must be 0 to 86400"),
        ("transfers = 0", "transfers = 0: must be 1 to 256"),
        ('read_timeout_s = "x"', "read_timeout_s: expected a number"),
    ],
)
def test_errors_name_the_file_and_allowed_values(tmp_path: Path, toml: str, message: str) -> None:
    path = tmp_path / "c.toml"
    path.write_text(toml)
    with pytest.raises(ConfigError, match=f"^{path}: .*{message}"):
        load(path, {})


@pytest.mark.parametrize(
    ("toml", "message"),
    [
        ('[[rules]]\npath = "a"', "rule 1 needs a store"),
        ('[s3]\nregion = "x"', "\\[s3\\] is set, but durable is not"),
        ('durable = "file:///t"\n[s3]\nregion = "x"', "but durable is 'file:///t'"),
        ("replicas = 2", "replicas = 2 needs other nodes: set cluster"),
        ('tls = "/t"', "tls needs a cluster"),
        ('tls = "certs/a"', "must be an absolute path"),
        ('cluster = "etcd://h"\nnode = "a"', "nodes need certificates"),
    ],
)
def test_missing_settings(tmp_path: Path, toml: str, message: str) -> None:
    path = tmp_path / "c.toml"
    path.write_text(toml)
    with pytest.raises(ConfigError, match=f"^{path}: .*{message}"):
        load_all(path, {}, None, {}).check_complete()


def test_rules_with_absolute_paths(tmp_path: Path) -> None:
    (tmp_path / "seen").symlink_to(tmp_path / "real")
    seen, real = str(tmp_path / "seen"), str(tmp_path / "real")
    paths = (f"{seen}/scratch", f"{real}/a/*.pt", "runs/**", seen)
    found = Settings(rules=[Rule(path) for path in paths]).at(real)
    assert [rule.path for rule in found.rules] == ["/scratch", "/a/*.pt", "runs/**", "**"]
    with pytest.raises(ConfigError, match="'/data/x' is not below the mountpoint /ckpt: write"):
        Settings(rules=[Rule("/data/x")]).at("/ckpt")
    with pytest.raises(ConfigError, match="rule 2: path 'runs' never applies"):
        Settings(rules=[Rule("/ckpt"), Rule("runs")]).at("/ckpt")


@pytest.mark.parametrize(
    ("paths", "message"),
    [
        (("**", "scratch"), r"rule 2: path 'scratch' never applies, because rule 1 \('\*\*'\)"),
        (("/ckpt", "/ckpt/a"), "rule 2: path '/ckpt/a' never applies"),
        (("/ckpt/a", "/data/b"), "no mount contains all of /ckpt/a, /data/b"),
    ],
)
def test_rules_that_never_apply(tmp_path: Path, paths: tuple[str, ...], message: str) -> None:
    path = tmp_path / "c.toml"
    path.write_text("".join(f"[[rules]]\npath = '{each}'\n" for each in paths))
    with pytest.raises(ConfigError, match=f"^{path}: .*{message}"):
        load_all(path, {}, None, {}).check_consistent()


def test_mount_table() -> None:
    text = "ckptfs:a /mnt/a\\040b fuse.ckptfs rw,nosuid 0 0\nproc /proc proc rw 0 0\nshort\n"
    entries = mounts.parse_mounts(text)
    assert entries[0] == ("ckptfs:a", "/mnt/a b", "fuse.ckptfs", "rw,nosuid")
    assert len(entries) == 2


def test_precedence_and_origins(tmp_path: Path) -> None:
    path = tmp_path / "c.toml"
    path.write_text(
        'size = "1GiB"\nreserve = "6%"\nnode = "f"\n[s3]\nregion = "a"\nsse = "AES256"\n'
    )
    environ = {
        "CKPTFS_CONFIG": str(path),
        "CKPTFS_RESERVE": "7%",
        "CKPTFS_NODE": "e",
        "CKPTFS_S3_REGION": "b",
        "CKPTFS_DOMAIN": "rack=r1,zone=z",
        "CKPTFS_REPLICAS": "2",
        "CKPTFS_FORCE_PLAIN": "yes",
        "CKPTFS_SERVICE_HOST": "10.0.0.1",
    }
    loaded = load_all(None, {"node": "g", "name": None}, {"region": None}, environ)
    settings = loaded.settings
    assert (settings.size, settings.reserve, settings.node) == ("1GiB", "7%", "g")
    assert settings.s3 == {"region": "b", "sse": "AES256"}
    assert settings.domain == {"rack": "r1", "zone": "z"}
    assert (settings.replicas, settings.force_plain) == (2, True)
    wanted = {
        "size": str(path),
        "reserve": "CKPTFS_RESERVE",
        "node": "--node",
        "s3.region": "CKPTFS_S3_REGION",
        "s3.sse": str(path),
    }
    assert {key: loaded.origins[key] for key in wanted} == wanted
    assert "name" not in loaded.origins
    path.write_text('size = "2GiB"\nreserve = "1%"\n')
    again = load_with_overrides(loaded.path, loaded.given).settings
    assert (again.size, again.reserve, again.node, again.replicas) == ("2GiB", "7%", "g", 2)


@pytest.mark.parametrize(
    ("variable", "value", "message"),
    [
        ("CKPTFS_SIZ", "1GiB", "^CKPTFS_SIZ: unknown setting; did you mean CKPTFS_SIZE"),
        ("CKPTFS_REPLICAS", "two", "^CKPTFS_REPLICAS = 'two': replicas must be a whole number"),
        ("CKPTFS_REPLICAS", "99", "^CKPTFS_REPLICAS: replicas = 99: must be 0 to 16"),
        ("CKPTFS_FORCE_PLAIN", "maybe", "must be true or false"),
        (
            "CKPTFS_LOG_FORMAT",
            "xml",
            "^CKPTFS_LOG_FORMAT: log_format: 'xml': must be 'text' or",
        ),
        ("CKPTFS_DOMAIN", "r1", "^CKPTFS_DOMAIN 'r1': write LEVEL=LABEL, such as rack=r1"),
        ("CKPTFS_METRICS", "a b", "^CKPTFS_METRICS: metrics 'a b'"),
        ("CKPTFS_CONFIG", "/no/such.toml", "^/no/such.toml: No such file"),
    ],
)
def test_errors_name_the_variable(variable: str, value: str, message: str) -> None:
    with pytest.raises(ConfigError, match=message):
        load_all(None, {}, None, {variable: value})


def test_a_job_passes_its_directory_on_to_the_job_that_it_submits():
    assert (
        load_all(None, {}, None, {"CKPTFS_DIR": "/run"}).settings
        == load_all(None, {}, None, {}).settings
    )


def test_every_variable_works(tmp_path: Path) -> None:
    """The value of each variable is converted to the type of its setting."""
    defaults = Settings()
    for key, variable in variables().items():
        table, _, inner = key.rpartition(".")
        if table or key in ("domain", "size", "part_size", "reserve"):
            continue
        value = 7 if key in ("port", "token_ttl_s") else getattr(defaults, inner)  # no defaults
        loaded = load_all(None, {}, None, {variable: str(value)})
        assert getattr(loaded.settings, inner) == value, key
        assert loaded.origins == {key: variable}


def test_reference_page_is_current() -> None:
    page = Path(__file__).parents[3] / "docs/configuration.md"
    assert page.read_text() == reference(), "run: ckptfs config reference > docs/configuration.md"
    for key in Settings.__struct_fields__:
        assert f"| `{key}` |" in reference()


def test_reload_changes_all_or_nothing(tmp_path: Path) -> None:
    path = tmp_path / "c.toml"
    path.write_text('size = "1GiB"\nscrub_mib_s = 1.0\n')
    run = run_dir.RunDir("x", tmp_path)
    run.make()
    active.save_for_mount(run, load_all(path, {"transfers": 3}, None, {}))
    path.write_text('size = "1GiB"\nscrub_mib_s = 2.0\ntransfers = 9\n')
    loaded, changed = active.load_changed(run)
    assert (changed, loaded.settings.scrub_mib_s, loaded.settings.transfers) == (
        ["scrub_mib_s"],
        2.0,
        3,
    )
    path.write_text('size = "2GiB"\nscrub_mib_s = 2.0\n')
    with pytest.raises(ConfigError, match="changing size from '1GiB' to '2GiB' needs a remount"):
        active.load_changed(run)
    path.write_text("scrub_mib_s = -1\n")
    with pytest.raises(ConfigError, match=f"^{path}: scrub_mib_s"):
        active.load_changed(run)
    (run.path / active.CONFIG_FILE).write_text("{")
    with pytest.raises(ConfigError, match=r"config\.json"):
        active.read(run)


@pytest.mark.parametrize("path", ["/ckpt/run*", "/ckpt/*/model", "/ckpt/run-?/**"])
def test_rules_are_valid_at_the_suggested_mountpoint(path: str) -> None:
    assert Settings(rules=[Rule(path)]).deepest_mountpoint() == "/ckpt"
