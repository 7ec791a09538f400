"""The store of a site: Ceph behind the proxy with Amazon's rules. The oracle reads Ceph directly."""

import json
from pathlib import Path
from typing import Any, NamedTuple

from tests.cluster.healing.layout import POINTER, RUN, name_of, step_of
from tests.cluster.healing.network import HUB
from tests.support.services.amazon import AmazonBucket
from tests.support.services.fault_proxy import FaultProxy
from tests.support.services.rgw import Rgw

PREFIX = "team"


class Generation(NamedTuple):
    cluster_id: str
    number: int


class Bucket:
    def __init__(self, directory: Path, seed: int) -> None:
        self._rgw = Rgw.start(directory)
        self._name = self._rgw.new_bucket()
        self._proxy = FaultProxy(self._rgw.port, host=HUB)
        self._proxy.amazon = self._rules = AmazonBucket(self._rgw, seed)
        self.env = self._rgw.credentials_env()
        self.options = "--durable", f"s3://{self._name}/{PREFIX}", "--s3-endpoint", self._proxy.url

    def owner(self) -> dict[str, Any]:
        return json.loads(self.read(".ckptfs-tier/owner") or "{}")

    def delete_owner(self) -> None:
        self._rgw.owner.delete_object(Bucket=self._name, Key=f"{PREFIX}/.ckptfs-tier/owner")

    def generation(self) -> Generation:
        owner = self.owner()
        return Generation(owner["id"], owner["cluster"]["generation"]["number"])

    def latest_step(self) -> int:
        pointer = self.read(f"{RUN.name}/{POINTER}")
        return 0 if pointer is None else step_of(pointer.decode())

    def download(self, step: int, directory: Path) -> None:
        for key in self.keys(f"{RUN.name}/{name_of(step)}/"):
            if not key.endswith("/") and (data := self.read(key)) is not None:
                (directory / Path(key).name).write_bytes(data)

    def keys(self, below: str = "") -> list[str]:
        pages = self._rgw.owner.get_paginator("list_objects_v2").paginate(
            Bucket=self._name, Prefix=f"{PREFIX}/{below}"
        )
        found = (one["Key"] for page in pages for one in page.get("Contents", ()))
        return [key.removeprefix(f"{PREFIX}/") for key in found]

    def requests(self) -> list[str]:
        return [
            f"{one.number} {one.operation} {one.key} {one.upstream_status}"
            for one in self._proxy.requests[:]
        ]

    def check_proxy(self) -> None:
        assert not self._proxy.errors, f"the proxy has failed: {self._proxy.errors}"
        assert not self._rules.swallowed, f"void uploads were completed: {self._rules.swallowed}"

    def read(self, key: str) -> bytes | None:
        client = self._rgw.owner
        try:
            return client.get_object(Bucket=self._name, Key=f"{PREFIX}/{key}")["Body"].read()
        except client.exceptions.NoSuchKey:
            return None
