"""A directory that is removed while the bucket still renames it costs one trip to the trash."""

import pytest

from tests.replicator.writeback.simulated.trash_stories import play
from tests.support.virtual.timing import AmazonTiming
from tests.support.virtual.writer import Process

pytestmark = pytest.mark.slow

FILES = 80  # more than a round copies to the trash by itself


def test_former_names_get_no_copy_in_the_trash():
    async def story(team):
        cluster, user = team.cluster, Process(team.node)
        for number in range(FILES):
            await user.write(f"run/export/rank_{number}.bin", b"%8d" % number)
        await team.wait()
        cluster.network.timing = AmazonTiming(cluster.store, cluster.clock, 0, 1e9, 1)
        await user.rename("run/export", "run/final")
        await cluster.until(lambda: team.keys("run/final/"))
        await user.remove("run/final")
        assert len(team.keys("run/export/")) == FILES
        await team.wait()
        assert team.keys() == []
        assert len(team.in_trash()) == FILES + 1  # and one record
        assert await team.listed("run") == ["run/final"]
        await team.node.ask("restore", "run/final")
        assert await team.node.read("run/final/rank_7.bin") == b"%8d" % 7
        assert len(await team.files()) == FILES

    play(story)
