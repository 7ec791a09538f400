"""A node whose etcd is older than that of its cluster."""

import json

import pytest
import trio

from mount.forming.etcd import own_member
from mount.forming.etcd.etcd_process import _cause, find_etcd
from mount.forming.etcd.own_member import CannotBeMember

pytestmark = pytest.mark.services


def test_only_a_lower_minor_version_is_refused(member, monkeypatch):
    def pretend(*version):
        monkeypatch.setattr(own_member, "find_etcd", lambda: find_etcd()._replace(version=version))

    major, minor, _ = find_etcd().version
    versions = rf"{major}\.{minor - 1}\.99, .* {major}\.{minor};"

    async def main():
        await (a := member("a", None)).enter()
        b = member("b", a)
        pretend(major, minor - 1, 99)
        with pytest.raises(CannotBeMember, match=versions):
            await b.enter()
        view = await a.roster.read()
        assert (len(view.members), view.changing) == (1, "")
        pretend(major, minor, 0)
        await b.enter()
        assert await a.voters() == ["a", "b"]

    trio.run(main)


def test_a_downgrade_of_a_member_names_both_versions():
    versions = {"current-server-version": "3.4.23", "determined-cluster-version": "3.5"}
    entry = {"level": "fatal", "msg": "invalid downgrade"} | versions
    cause = _cause(json.dumps(entry, separators=(",", ":")))
    assert "3.4.23" in cause and "3.5" in cause
