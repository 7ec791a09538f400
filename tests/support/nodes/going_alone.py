"""Lets a simulated node change names without etcd, as release 0.9.0 did. It can leave such changes in its database."""

import copy
import errno
import random
from unittest import mock

import trio

from fs.errors import FsError
from replicator.cluster.etcd import Unavailable
from replicator.cluster.names.model.records import Unknown, View, name_key, names_head
from tests.support.nodes.etcd_model import ModelClient


def go_alone_when_cut(node, model):
    """Replaces the waits of a node's worker. It asks other nodes for unknown names, so those come from the *model*."""
    metadata = node.metadata
    hard_mount, inodes, access = metadata.hard_mount, metadata.inodes, metadata.catalog.access
    peers = copy.copy(metadata.transactions)
    peers._etcd = ModelClient(model, random.Random(0))
    hard_mount.may_wait = lambda waited_s: node.line.is_up

    async def learn(keys):
        with hard_mount.reconnecting():
            await access.listings.learn(await peers.read(keys, lists=True))

    settle, settling = metadata.settler.run, trio.Lock()

    async def settle_alone():
        """Today's settler finds these changes in the database, so none arrives while it runs."""
        async with settling:
            await settle()

    async def change(_, decide, op):
        async with settling:
            return await change_alone(decide, op)

    async def change_alone(decide, op):
        while True:
            view = View(inodes.get)
            try:
                result = decide(view)
                view.need(*view.empty)
                break
            except Unknown as unknown:
                await learn(unknown.keys)
        if view.writes:
            cache = inodes.cache
            with mock.patch.multiple(
                cache, learn=lambda _: cache.change(view.writes), described=lambda _: -1
            ):
                inodes.applied(view, 0, op)
        return result

    async def look_up(parent, place, request):
        if inodes.cache.get(name_key(place)) is None:
            await learn([name_key(place)])
        return inodes.index.lookup(*place)

    async def open_directory(number, request):
        if not inodes.cache.is_listed(directory := inodes.ino(number)):
            await learn([names_head(directory)])

    async def ask(request, *arguments):
        if node.line.is_up:
            try:
                return await hard_mount.ask(request, *arguments)
            except FsError as error:
                if error.errno != errno.EIO or node.line.is_up:
                    raise
        hard_mount.go_offline(Unavailable("the node is cut off"))
        alone = {"change": change, "_look_up_in_etcd": look_up, "_open_directory": open_directory}
        return await alone[request.__name__](*arguments) if request.__name__ in alone else None

    metadata.settler.run = settle_alone
    access.ask = access.look = ask
