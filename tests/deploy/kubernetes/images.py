"""images.py RELEASE: packs the layers in the current directory into images.tar, for `ctr images import`."""

import hashlib
import json
import os
import sys
import tarfile
from pathlib import Path

ENV = ["PATH=/opt/ckptfs/bin:/usr/sbin:/usr/bin", "AWS_EC2_METADATA_DISABLED=true"]
BASE = ["base.tar", "job.tar"]
IMAGES = {  # name: layers, entry point
    "localhost/pause:1": (["pause.tar"], ["/pause"]),
    "localhost/ckptfs:1": ([*BASE, "ckptfs.tar"], ["ckptfs"]),
    "localhost/ckptfs:2": ([*BASE, "ckptfs.tar"], ["ckptfs"]),  # for the upgrade
    "localhost/ckptfs:release": ([*BASE, f"{sys.argv[1]}.tar"], ["ckptfs"]),
    "localhost/etcd:1": (["base.tar", "etcd.tar"], ["etcd"]),
}


def digest(path: str) -> str:
    with open(path, "rb") as file:
        return "sha256:" + hashlib.file_digest(file, "sha256").hexdigest()


manifest, files = [], {"manifest.json"}
for number, (name, (layers, entry)) in enumerate(IMAGES.items()):
    config = {
        "architecture": {"x86_64": "amd64", "aarch64": "arm64"}[os.uname().machine],
        "os": "linux",
        "config": {
            "Entrypoint": entry,
            "Env": ["PATH=/opt/ckptfs/bin:/usr/sbin:/usr/bin", "AWS_EC2_METADATA_DISABLED=true"],
        },
        "rootfs": {"type": "layers", "diff_ids": [digest(layer) for layer in layers]},
    }
    Path(f"{number}.json").write_text(json.dumps(config))
    manifest.append({"Config": f"{number}.json", "RepoTags": [name], "Layers": layers})
    files |= {f"{number}.json", *layers}
Path("manifest.json").write_text(json.dumps(manifest))
with tarfile.open("images.tar", "w") as archive:
    for path in sorted(files):
        archive.add(path)
