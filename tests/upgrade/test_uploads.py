"""Nodes of the previous release and of this one upload their large files for each other."""

import os

import pytest

from tests.support.scrape import Scrape
from tests.support.waiting import wait_until
from tests.upgrade.installing import PREVIOUS, install
from tests.upgrade.site import PART_BYTES


@pytest.mark.parametrize("elected", ["new", pytest.param("old", marks=pytest.mark.long)])
def test_nodes_of_both_releases_upload_their_own_files(site, tmp_path, elected):
    site.settings = 'replicas = 0\nmetrics = "127.0.0.1:0"\n'
    commands = {"new": site.command, "old": install(tmp_path / "code", PREVIOUS)}
    site.command = commands[elected]
    publisher = site.mount("a", "cluster", "directory")
    wait_until(lambda: publisher.status()["durable"]["publishing_node"] == "a", "the election")
    for name, command in commands.items():
        site.command = command
        writer, data = site.mount(name, "cluster", "directory"), os.urandom(2 * PART_BYTES + 1)
        (writer.path / name).write_bytes(data)
        writer.run("wait", "--until", "durable", path=name)
        assert (site.store / name).read_bytes() == data
        assert Scrape.of(writer).value("ckptfs_tier_sent_bytes_total") >= len(data)
    assert Scrape.of(publisher).value("ckptfs_tier_sent_bytes_total") < PART_BYTES
