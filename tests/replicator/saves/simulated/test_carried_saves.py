"""A cut can upload a later save than the keeper's target. Once that is durable, no failure goes back beyond it."""

import pytest
import trio

from replicator.saves.review import Reviewer
from replicator.writeback.cutting.cuts import CutChoice, Cuts
from tests.support.virtual.cluster import run
from tests.support.virtual.commands import status_of
from tests.support.virtual.network import STORE

SIZE = 70_000


@pytest.mark.parametrize("sees_it", [True, pytest.param(False, marks=pytest.mark.long)])
def test_no_loss_goes_back_beyond_a_durable_save(sees_it, monkeypatch):
    turn, review = trio.Lock(), Reviewer.review

    async def review_in_turn(self, series):
        async with turn:
            await review(self, series)

    async def story(cluster):
        elected, writer = [await cluster.add() for _ in range(2)]

        async def save(step):
            for name in ("model.pt", "optimizer.pt"):
                await writer.write(f"run/step_{step}/{name}", bytes([step]) * SIZE)
            await writer.write("run/latest.tmp", b"step_%d" % step)
            await writer.rename("run/latest.tmp", "run/latest")

        async def stored():
            return (await status_of(writer, "run")).in_store.numbers[0]

        for step in (1, 2):
            await save(step)
            await cluster.sleep(20)
        cluster.network.store_hangs_until_s = trio.current_time() + 6
        await save(3)
        await cluster.sleep(4)
        async with turn:  # the keeper is late
            await save(4)
            await cluster.sleep(20)
            durable = await stored()
            if sees_it:  # and so is its manifest
                cluster.network.store_hangs_until_s = trio.current_time() + 6
            else:
                writer.cut(STORE)
                await save(5)
        if sees_it:
            await cluster.sleep(2)
            writer.cut(STORE)
            await save(5)
        await cluster.sleep(20 if sees_it else 3)
        for step in range(1, 5):
            await writer.remove(f"run/step_{step}")
        await cluster.sleep(3)
        writer.power_off()
        await cluster.sleep(200)
        assert durable == 4
        assert await elected.read("run/latest") == b"step_4"
        assert await elected.read("run/step_4/model.pt") == bytes([4]) * SIZE

    monkeypatch.setattr(Reviewer, "review", review_in_turn)
    for seed in range(1 if sees_it else 20):  # the order of the requests matters
        run(story, seed=seed, has_store=True, replicas=0)


@pytest.mark.parametrize("is_link", [False, True])
@pytest.mark.parametrize("goes_on", [False, True])
def test_a_save_is_not_durable_before_its_pointer(goes_on, is_link, monkeypatch):
    """A forced cut uploads step_3/ and step_4/, but `latest` as it was saved with the target step_3/."""
    turn, review = trio.Lock(), Reviewer.review

    async def review_in_turn(self, series):
        async with turn:
            await review(self, series)

    async def story(cluster):
        _, writer = [await cluster.add() for _ in range(2)]

        async def save(step):
            for name in ("model.pt", "optimizer.pt"):
                await writer.write(f"run/step_{step}/{name}", bytes([step]) * SIZE)
            if is_link:
                await writer.symlink(f"step_{step}", "run/latest.tmp")
            else:
                await writer.write("run/latest.tmp", b"step_%d" % step)
            await writer.rename("run/latest.tmp", "run/latest")

        def pointed_to():
            return int(cluster.store.read("run/latest", SIZE)[0].removeprefix(b"step_"))

        def hang_at_step_3():
            if pointed_to() == 3:
                cluster.on_store_request = lambda: None
                cluster.network.store_hangs_until_s = trio.current_time() + 15

        async def stored():
            return (await status_of(writer, "run")).in_store.numbers[0]

        for step in (1, 2):
            await save(step)
            await cluster.sleep(20)
        with monkeypatch.context() as patch:
            patch.setattr(Cuts, "choose", lambda cuts, unit: CutChoice(wait_s=0.1))
            await save(3)
            await cluster.sleep(2)
            async with turn:  # the keeper is late
                await save(4)
                cluster.on_store_request = hang_at_step_3
                patch.setattr(Cuts, "choose", lambda cuts, unit: CutChoice(is_forced=True))
                await cluster.until(lambda: pointed_to() == 3)
        if goes_on:
            await save(5)
        assert cluster.store.head("run/step_4/model.pt").size == SIZE
        assert await stored() <= pointed_to() == 3
        await cluster.sleep(60)
        assert await stored() == pointed_to() == 4 + goes_on

    monkeypatch.setattr(Reviewer, "review", review_in_turn)
    run(story, has_store=True, replicas=0)
