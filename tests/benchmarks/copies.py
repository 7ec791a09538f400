"""Compares the time until a save is durable, with `mv last prev` and under a numbered name. Needs root.

    python -m tests.benchmarks.copies

The bucket keeps no bytes of large files, and copies 70 MB/s for each request. So, as with Amazon S3, a copy takes time
but none of this machine's cores.
"""

import contextlib
import os
import re
import statistics
import time
import uuid
from urllib.parse import unquote

import click

from tests.benchmarks.thousand_nodes import store as counting
from tests.support import harness
from tests.support.services.amazon import COPY_BYTES_PER_S

MIB = 1 << 20
KEYS = {"AWS_ACCESS_KEY_ID": "a", "AWS_SECRET_ACCESS_KEY": "s", "AWS_DEFAULT_REGION": "us-east-1"}


class _CopyingHandler(counting._Handler):
    def _copied(self):
        """Returns the source of a copy and the number of its bytes, after the time that they take."""
        key = unquote(self.headers["x-amz-copy-source"]).lstrip("/").partition("/")[2]
        source = self.server.objects[key]
        span = re.findall(r"\d+", self.headers.get("x-amz-copy-source-range", ""))
        size = int(span[1]) - int(span[0]) + 1 if span else source.size
        time.sleep(size / COPY_BYTES_PER_S)
        return source, size

    def _serve_upload(self, key, upload_id, body):
        if "x-amz-copy-source" not in self.headers:
            return super()._serve_upload(key, upload_id, body)
        self.server.add_parts(upload_id, 1, self._copied()[1])
        return self._xml(f"<ETag>{counting.ETAG}</ETag>")

    def _serve_object(self, key, body, meta):
        if "x-amz-copy-source" not in self.headers:
            return super()._serve_object(key, body, meta)
        source, size = self._copied()
        entry = counting.Entry(meta, source.data, size, etag=uuid.uuid4().hex)
        self.server.objects[key] = entry
        return self._xml(f"<ETag>{entry.etag}</ETag>")


def save(path, mib):
    block = os.urandom(MIB)
    with open(path, "wb") as file:
        for _ in range(mib):
            file.write(block)


def numbered(top, step, mib):
    save(top / f"step_{step}.bin", mib)
    (top / f"step_{step - 2}.bin").unlink(missing_ok=True)


def rotated(top, step, mib):
    if step:
        (top / "last.bin").rename(top / "prev.bin")
    save(top / "last.bin", mib)


@click.command(help=__doc__)
@click.option("--mib", default=2048, show_default=True)
@click.option("--rounds", default=5, show_default=True)
def main(mib, rounds):
    bucket = counting.CountingStore()
    bucket.RequestHandlerClass = _CopyingHandler
    options = "--durable", "s3://bucket/team", "--s3-endpoint", bucket.url
    took_s = {numbered: [], rotated: []}
    with contextlib.ExitStack() as stack:
        stack.callback(harness.close_all)
        mount = harness.Mount.start(size=f"{6 * mib + 256}MiB", extra_args=options, env=KEYS)
        for step in range(rounds + 2):  # the first two have nothing to replace
            for habit, samples in took_s.items():
                (top := mount.path / habit.__name__).mkdir(exist_ok=True)
                habit(top, step, mib)
                saved_s = time.monotonic()
                mount.cli("wait", str(top))
                samples += [time.monotonic() - saved_s] * (step >= 2)
    for habit, samples in took_s.items():
        spread = f"{min(samples):.2f} to {max(samples):.2f}"
        print(f"{habit.__name__}: durable after {statistics.median(samples):.2f} s ({spread})")
    ratio = statistics.median(took_s[rotated]) / statistics.median(took_s[numbered])
    print(f"ratio: {ratio:.2f}")


if __name__ == "__main__":
    main()
