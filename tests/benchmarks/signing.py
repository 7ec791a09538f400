"""Compares the CPU time of a mount's uploads over https in each form of fs.storage.s3.body_checks.

    python -m tests.benchmarks.signing

Sends parts of 16 MiB from a file to Ceph RGW behind a TLS proxy, and counts the time of the sending thread.
"""

import os
import statistics
import tempfile
import time
from pathlib import Path

from fs.storage.body import FileBody
from fs.storage.s3.body_checks import BodyCheck
from fs.storage.s3.options import S3Options
from fs.storage.s3.store import S3Store
from tests.support.services.certificates import server_context, write_bundle
from tests.support.services.fault_proxy import FaultProxy
from tests.support.services.rgw import REGION, Rgw

PART_BYTES, PARTS, SAMPLES = 16 << 20, 4, 5


def cpu_s_per_gib(store: S3Store, fd: int, check: BodyCheck) -> float:
    upload, began_s = store.start("file", {}, PART_BYTES), time.thread_time()
    for number in range(1, PARTS + 1):
        store._client._checks["upload_part"] = check
        store.put_part("file", upload, number, FileBody(fd, 0, PART_BYTES))
    took_s = time.thread_time() - began_s
    store.abort("file", upload)
    return took_s * (1 << 30) / (PARTS * PART_BYTES)


def main() -> None:
    with tempfile.TemporaryDirectory() as top, tempfile.TemporaryFile(dir="/dev/shm") as file:
        file.write(os.urandom(PART_BYTES))
        file.flush()
        rgw = Rgw.start(Path(top, "rgw"))
        try:
            os.environ.update(rgw.credentials_env())
            with FaultProxy(rgw.port, tls=server_context()) as proxy:
                options = S3Options(proxy.url, REGION, ca_bundle=write_bundle(Path(top)))
                store = S3Store(rgw.new_bucket(), "", options)
                rounds = [
                    {check: cpu_s_per_gib(store, file.fileno(), check) for check in BodyCheck}
                    for _ in range(SAMPLES)
                ]
        finally:
            rgw.close()
    medians = {check: statistics.median(each[check] for each in rounds) for check in BodyCheck}
    for check, took_s in medians.items():
        ratio = took_s / medians[BodyCheck.SIGNATURE]
        print(f"{check.value}: {took_s:.2f} CPU s per GiB, {ratio:.2f} of signed")


if __name__ == "__main__":
    main()
