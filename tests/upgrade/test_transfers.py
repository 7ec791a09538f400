"""A new node and a node of the previous release copy large files from each other over TLS."""

import random
import re

from mount.cli.cluster import make_authority, make_node
from tests.upgrade.installing import install


def test_previous_release_serves_and_reads_a_new_node(site, tmp_path, previous):
    make_authority(tmp_path / "certs", 1)

    def mount(name):
        certificates = str(make_node(tmp_path / "certs", name, 1))
        cluster = f"{site.etcd.url}/{site.name}"
        site.node(name).mount(
            extra_args=["--cluster", cluster, "--node", name, "--tls", certificates]
        )
        return site.node(name)

    new = mount("new")
    site.command = install(tmp_path / "code", previous)
    old = mount("old")
    content = random.Random(1).randbytes((41 << 20) + 1)
    for name, writer, reader in (("one", old, new), ("two", new, old)):
        (writer.path / name).write_bytes(content)
        writer.run("wait", "--until", "replicated", path=name)
        assert (reader.path / name).read_bytes() == content
    assert not re.search("refused a connection|invalid message|unexpected request", old.log())
