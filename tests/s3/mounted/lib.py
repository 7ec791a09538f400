"""A mount on a real S3 service behind the fault proxy, with access to its commands and its bucket."""

import os
import re
import time
from collections.abc import Callable, Iterable
from pathlib import Path
from typing import Any

import msgspec

from mount.protocol import client
from mount.protocol.answers import Answer
from mount.protocol.requests import StatusRequest
from mount.system.run_dir import RunDir
from tests.mount.control.lib import request_of
from tests.s3.bucket import PREFIX, Bucket
from tests.support.harness import Mount
from tests.support.services.fault_proxy import FaultProxy
from tests.support.services.rgw import REGION, Rgw, User
from tests.support.waiting import DEADLINE_S, wait_until

MIB = 1 << 20
SMALL_BYTES = 300_000  # one PUT
LARGE_BYTES = 11 * MIB  # three parts
# The timeout of requests to the store. A late answer is only retried, but each test has to wait for that.
CALL_TIMEOUT_S = 1.5


class Credentials:
    """The credentials file of a mount, which tests replace while it runs."""

    def __init__(self, base: Path) -> None:
        self.file = base / "credentials"
        self._answer = base / "credentials.json"

    def environment(self) -> dict[str, str]:
        """Returns environment variables that make this the only source of credentials."""
        return {
            "AWS_SHARED_CREDENTIALS_FILE": str(self.file),
            "AWS_CONFIG_FILE": "/nonexistent",
            "AWS_DEFAULT_REGION": REGION,
            "AWS_EC2_METADATA_DISABLED": "true",
        }

    def write_keys(self, user: User) -> None:
        """Writes the keys into the file."""
        keys = f"aws_access_key_id={user.access_key}\naws_secret_access_key={user.secret_key}\n"
        _replace(self.file, f"[default]\n{keys}")

    def write_process(self, user: User) -> None:
        """Configures a program that returns the keys (credential_process), as for single sign-on."""
        answer = {
            "Version": 1,
            "AccessKeyId": user.access_key,
            "SecretAccessKey": user.secret_key,
        }
        _replace(self._answer, msgspec.json.encode(answer).decode())
        _replace(self.file, f"[default]\ncredential_process = /bin/cat {self._answer}\n")


def _replace(file: Path, text: str) -> None:
    new = file.with_suffix(".new")
    new.write_text(text)
    new.replace(file)


def write_config(file: Path, proxy: FaultProxy, **settings: object) -> None:
    """Writes a config file with short timeouts."""
    text = "".join(
        f"{key} = {msgspec.json.encode(value).decode()}\n" for key, value in settings.items()
    )
    text += f'[s3]\nendpoint_url = "{proxy.url}"\naddressing_style = "path"\n'
    text += f"connect_timeout_s = {CALL_TIMEOUT_S}\nread_timeout_s = {CALL_TIMEOUT_S}\n"
    file.write_text(text)


class S3Mount:
    """One mount with its proxy and bucket."""

    def __init__(
        self,
        mount: Mount,
        proxy: FaultProxy,
        bucket: Bucket,
        credentials: Credentials,
        mount_args: tuple[str, ...],
    ) -> None:
        self.mount = mount
        self.path = mount.path
        self.proxy = proxy
        self.bucket = bucket
        self.credentials = credentials
        self.mount_args = mount_args
        self._run = RunDir(mount.name, mount.run_dir)

    # requests to the control socket, which are faster than commands

    def ask(self, command: str, path: Path | None = None, **fields: Any) -> Answer:
        """Sends a command to the worker. Returns its last answer."""
        relative = os.fsencode(path.relative_to(self.path)) if path is not None else b""
        request = request_of(command, relative, **fields)
        return client.ask(self._run.control, request, 30.0)

    def durable_status(self) -> dict[str, Any]:
        """Returns the field "durable" of `ckptfs status --json`."""
        status = client.ask(self._run.control, StatusRequest()).status["durable"]
        assert isinstance(status, dict)
        return status

    def troubles(self) -> list[dict[str, Any]]:
        """Returns the uploads that fail at the moment."""
        found = self.durable_status()["troubles"]
        assert isinstance(found, list)
        return found

    def trouble(self, pattern: str) -> dict[str, Any]:
        """Waits for a failing upload whose reason matches *pattern*."""

        def look() -> dict[str, Any] | None:
            return next(
                (each for each in self.troubles() if re.search(pattern, each["reason"])), None
            )

        try:
            found = wait_until(look, "")
        except AssertionError:
            raise AssertionError(
                f"no failing upload matches {pattern}: {self.troubles()}\n{self.mount.log()}"
            ) from None
        assert isinstance(found, dict)
        return found

    def is_durable(self, path: Path | None = None, timeout_s: float = 0.0) -> bool:
        """Returns whether everything is uploaded. Like `ckptfs wait`, retries failed uploads at once."""
        return not self.ask("wait", path, timeout_s=timeout_s).timed_out

    def wait_durable(self, path: Path | None = None) -> None:
        """Waits until everything is uploaded, and retries failed uploads every 0.4 s."""
        deadline_s = time.monotonic() + DEADLINE_S
        while not self.is_durable(path, 0.4):
            if time.monotonic() > deadline_s:
                left = self.ask("wait", path, timeout_s=0.0).unsaved
                raise AssertionError(f"not durable in {DEADLINE_S} s: {left}\n{self.mount.log()}")

    def evict(self, path: Path) -> None:
        """Evicts a file, so that only the object store has it."""

        def evicted() -> bool:
            self.ask("evict", path)
            return _state(path) == "remote"

        wait_until(evicted, f"{path} evicted; it is {_state(path)}")

    # the bucket

    def key(self, path: Path) -> str:
        """Returns the object key of a path."""
        return str(path.relative_to(self.path))

    def stored(self, path: Path) -> bytes | None:
        """Returns the contents of the object of a file; None if it does not exist."""
        try:
            return self.bucket.get(self.key(path))
        except self.bucket.client.exceptions.NoSuchKey:
            return None

    def log(self) -> str:
        """Returns the whole log of the mount."""
        return self.mount.log(last_bytes=1 << 24)

    # commands

    def cli_wait(self, path: Path, timeout: str = "100ms") -> tuple[int, str]:
        """Runs `ckptfs wait`. Returns its exit status and stderr."""
        done = self.mount.cli("wait", str(path), "--timeout", timeout, check=False)
        return done.returncode, done.stderr

    def cli_status(self) -> str:
        """Returns the output of `ckptfs status` as one line, independent of the terminal width."""
        return " ".join(self.mount.cli("status", str(self.path)).stdout.split())


def _state(path: Path) -> str:
    return os.getxattr(path, "user.ckptfs.state").decode()


def mounted(
    make: Callable[..., Mount],
    rgw: Rgw,
    proxy: FaultProxy,
    base: Path,
    *,
    bucket: Bucket | None = None,
    size: str = "256MiB",
    **settings: object,
) -> S3Mount:
    """Creates a mount on a new bucket (or that of *bucket*) behind *proxy*. *settings* go into its config file."""
    bucket = bucket or Bucket(rgw)
    credentials = Credentials(base)
    credentials.write_keys(User(rgw.access_key, rgw.secret_key))
    defaults: dict[str, object] = {"part_size": "5MiB"}
    write_config(base / "c.toml", proxy, **(defaults | settings))
    arguments = ("--durable", f"s3://{bucket.name}/{PREFIX}", "--config", str(base / "c.toml"))
    made = make(size=size, extra_args=arguments, env=credentials.environment())
    return S3Mount(made, proxy, bucket, credentials, arguments)


# local operations


def use(directory: Path) -> dict[str, bytes]:
    """Creates, reads, renames, replaces and deletes files in a directory. Returns the remaining files by name.

    Works also while the object store does not answer.
    """
    contents = {name: os.urandom(50_000) for name in ("kept", "moved", "gone", "replaced", "new")}
    for name in ("kept", "moved", "gone", "replaced"):
        (directory / name).write_bytes(contents[name])
    assert (directory / "kept").read_bytes() == contents["kept"]
    (directory / "moved").rename(directory / "moved-to")
    (directory / "gone").unlink()
    (directory / "fresh").write_bytes(contents["new"])
    (directory / "fresh").replace(directory / "replaced")
    (directory / "sub").mkdir()
    (directory / "sub").rename(directory / "sub-moved")
    return {
        "kept": contents["kept"],
        "moved-to": contents["moved"],
        "replaced": contents["new"],
    }


def files(directory: Path) -> dict[str, bytes]:
    """Returns the contents of the files in a directory."""
    return {each.name: each.read_bytes() for each in directory.iterdir() if each.is_file()}


def below(objects: Iterable[str], prefix: str) -> dict[str, None]:
    """Returns the keys of files below a directory, relative to it."""
    start = prefix.rstrip("/") + "/"
    return {
        key.removeprefix(start): None
        for key in objects
        if key.startswith(start) and not key.endswith("/")
    }
