"""A pytest plugin: `--s3-server NAME` puts MinIO or SeaweedFS in the place of Ceph.

The servers use fixed ports, so run pytest in a network namespace of its own.
"""

import os
import subprocess

import botocore.exceptions
import pytest

from tests.support.services.rgw import Rgw
from tests.support.waiting import wait_until

PORT = 19000
COMMANDS = {
    "minio": f"minio server --address 127.0.0.1:{PORT} data",
    "seaweedfs": (
        f"weed server -dir=data -ip=127.0.0.1 -ip.bind=127.0.0.1 -s3 -s3.port={PORT} "
        "-master.telemetry=false -volume.max=2000 -master.volumeSizeLimitMB=128"
    ),
}
# Tests of the contract that SeaweedFS fails. docs/internals/limits.md lists the same differences.
SEAWEEDFS_DIFFERS = {
    r"test_unusual_names_are_kept[s3-back\\slash]": "a backslash becomes a slash",
    r"test_unusual_names_are_kept[s3-control\x01\x1f\x7f]": "its upload is not listed",
    r"test_unusual_names_are_kept[s3-\ufffe\uffff]": "its upload is not listed",
    "test_delete_twice_succeeds[s3]": "an emptied directory is still listed",
    "test_directories_have_keys_that_end_in_a_slash[s3]": "directories have no metadata",
    "test_listing_pages_are_in_key_order[s3]": "it lists directory by directory",
    "test_aborted_upload_does_not_exist[s3]": "a call on a missing upload succeeds",
    "test_complete_with_unknown_etags_fails[s3]": "it answers EntityTooSmall",
    "test_unfinished_uploads_are_listed_by_key[s3]": "uploads lack their start time",
    "test_copy_creates_an_object_with_new_metadata[s3]": "a copy keeps old metadata",
    "test_copies_keep_the_metadata_of_other_programs[s3]": "a copy keeps old metadata",
}


class OtherServer(Rgw):
    def run(self, command: str) -> OtherServer:
        self.port = PORT
        (self.base / "data").mkdir(parents=True)
        env = self.credentials_env() | {
            "PATH": os.environ["PATH"],
            "HOME": str(self.base),
            "MINIO_ROOT_USER": self.access_key,
            "MINIO_ROOT_PASSWORD": self.secret_key,
            "MINIO_UPDATE": "off",
            "MINIO_BROWSER": "off",
        }
        words = ["setpriv", "--pdeathsig", "KILL", *command.split()]
        with (self.base / "log").open("wb") as log:
            self._processes.append(
                subprocess.Popen(words, cwd=self.base, env=env, stdout=log, stderr=log)
            )
        wait_until(self._stores_objects, f"the start of `{command}`", 0.5)
        return self

    def _stores_objects(self) -> bool:
        assert self._processes[0].poll() is None, (self.base / "log").read_text()[-2000:]
        try:
            self.owner.put_object(Bucket=self.new_bucket(), Key="probe", Body=b"probe")
        except botocore.exceptions.BotoCoreError, botocore.exceptions.ClientError:
            return False
        return True


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.addoption("--s3-server", choices=COMMANDS, default="minio")


def pytest_configure(config: pytest.Config) -> None:
    command = COMMANDS[config.getoption("--s3-server")]
    Rgw.start = lambda base: OtherServer(base, None).run(command)


def pytest_collection_modifyitems(config: pytest.Config, items: list[pytest.Item]) -> None:
    if config.getoption("--s3-server") == "seaweedfs":
        for item in items:
            if reason := SEAWEEDFS_DIFFERS.get(item.name):
                item.add_marker(pytest.mark.xfail(reason=reason))
