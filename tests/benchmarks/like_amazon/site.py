"""The bucket and the clusters of the benchmark, in a network namespace that has only loopback."""

import contextlib
import os
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor

from mount.system import isolated
from tests.benchmarks.like_amazon.bucket import start_bucket
from tests.benchmarks.like_amazon.cases import REGION, Place
from tests.benchmarks.like_amazon.objects import NOT_IMPLEMENTED
from tests.benchmarks.like_amazon.traffic import Served
from tests.benchmarks.race.lab import Machine, enter_own_network
from tests.support import harness
from tests.support.services import certificates
from tests.support.waiting import wait_until

CKPTFS = isolated.command("mount.cli.main")
QUIET_S = 0.3
OWNER = "/.ckptfs-tier/owner"  # mounts renew it all the time, and no load or save waits for that


class AmazonSite:
    """Changes the network and the environment of this process. *transfers*: that setting of the mounts."""

    def __init__(self, stack: contextlib.ExitStack, transfers: int) -> None:
        enter_own_network()
        stack.callback(harness.close_all)
        for name in list(os.environ):
            if name.startswith("AWS_") or name.lower().endswith("_proxy"):
                del os.environ[name]
        authority = certificates.write_bundle(harness.session_base())
        os.environ.update(
            AWS_ACCESS_KEY_ID="dummykey",
            AWS_SECRET_ACCESS_KEY="dummysecret",
            AWS_DEFAULT_REGION=REGION,
            AWS_EC2_METADATA_DISABLED="true",
            AWS_CONFIG_FILE=os.devnull,
            AWS_SHARED_CREDENTIALS_FILE=os.devnull,
            AWS_CA_BUNDLE=authority,
            SSL_CERT_FILE=authority,
            GLOO_SOCKET_IFNAME="lo",
            CKPTFS_TRANSFERS=str(transfers),
        )
        self.bucket = stack.enter_context(start_bucket())

    def place_of_connector(self, key: str, has_tls: bool = False) -> Place:
        return Place(f"s3://bucket/{key}", self.bucket.url(has_tls))

    @contextlib.contextmanager
    def cluster(
        self, prefix: str, count: int = 1, has_tls: bool = False
    ) -> Iterator[list[Machine]]:
        """Yields new nodes that have mounted a prefix as the README says. Then they lose power."""
        store = "--durable", f"s3://bucket/{prefix}", "--s3-endpoint", self.bucket.url(has_tls)

        def mount(node: Machine) -> None:
            node.mount(
                *CKPTFS, "mount", node.path, *store, "--cluster", "auto", "--foreground", "--size", "6GiB",
                "--node", node.base.name, "--state-dir", node.cache / "state", "--listen", "127.0.0.1",
                "--port", 0, "--metrics", "",
            )  # fmt: skip
            node.run("ls", node.path)

        with contextlib.ExitStack() as stack:
            nodes = [stack.enter_context(contextlib.closing(Machine())) for _ in range(count)]
            with ThreadPoolExecutor() as threads:
                list(threads.map(mount, nodes))
            yield nodes

    def log_since(self, time_s: float) -> list[Served]:
        log = self.bucket.log_since(time_s)
        lacking = {request.operation for request in log if request.status == NOT_IMPLEMENTED}
        assert not lacking, f"the benchmark's bucket lacks {lacking}"
        return [request for request in log if not request.key.endswith(OWNER)]

    def wait_until_quiet(self) -> None:
        """Waits for the end of readahead, and of other work in the background."""
        wait_until(lambda: not self.log_since(time.monotonic() - QUIET_S), "a quiet bucket", 0.1)
