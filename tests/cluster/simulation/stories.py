"""Plays a story of a few words on the virtual clock. A number and ":" before a word choose the process.

a.pt       write a file          a.pt...    leave half of it open      a.pt~   close half of it
<a.pt      read it               -a.pt      remove it                  a>b     rename it
9s         pause                 !kill      end (see ENDS)             !lost   lose the node
|          all that follows must be undone                             +a.pt   write a file that stays all the same
latest=a   write a text          1:^0       start 1 as a child of 0
a.params   write weights of over 1 MiB
"""

import itertools
import pickle
import re
import signal

import trio

from tests.cluster.simulation.ledger import tree_of
from tests.support.virtual.cluster import LEASE_S
from tests.support.virtual.writer import Process

ENDS = {"!kill": int(signal.SIGKILL), "!0": 0, "!1": 1 << 8, "!unknown": None}


def saves(words, steps=(1, 2, 3), pause_s=10):
    """Repeats the words of a save, with its step for "#"."""
    return " ".join(f"{words} {pause_s}s".replace("#", str(step)) for step in steps)


class Story:
    """Processes that write below run/, on *nodes* in turn."""

    def __init__(self, cluster, *nodes):
        self.cluster, self.nodes = cluster, nodes
        self.wanted = None
        self._processes = {}
        self._serials = itertools.count(1000)

    async def play(self, text):
        words = [word.rpartition(":")[::2] for word in text.split()]
        children = {number for number, word in words if word[0] == "^"}
        for position, (number, word) in enumerate(words):
            # the ranks of a job start together
            for rank, _ in itertools.takewhile(lambda one: one[1][0] != "!", words[position:]):
                if rank not in children:
                    self._process(int(rank or 0))
            if word[0] == "^":
                parent = self._process(int(word[1:]))
                self._processes[int(number)] = Process(parent.node, parent)
            elif word[0] == "!":
                await self._end(int(number or 0), word)
            else:
                await self._do(self._process(int(number or 0)), word)

    async def check(self, text):
        """Plays a story, and compares the files with those before "|", or else with those before the last ends."""
        if "|" not in text:
            text = re.sub(r"(( (\d+:)?!\w+)+)$", r" |\1", text)
        await self.play(text)
        async with trio.open_nursery() as nursery:
            if "!lost" not in text:
                # A recovery may wait a second for further deaths, and a timer's slack can exceed the other two.
                nursery.start_soon(self.cluster.keep_timers_exact)
            await self.cluster.sleep(3 * LEASE_S if "!lost" in text else 3)
            nursery.cancel_scope.cancel()
        found = await tree_of(self.cluster.reachable()[0])
        changed = {key for key in found | self.wanted if found.get(key) != self.wanted.get(key)}
        assert not changed and found.keys() == self.wanted.keys(), sorted(changed)

    def _process(self, number):
        if number not in self._processes:
            self._processes[number] = Process(self.nodes[number % len(self.nodes)])
        return self._processes[number]

    async def _end(self, number, word):
        if word == "!lost":  # the process may have ended before its node
            process = self._processes.pop(number, None)
            await self.cluster.sleep(1)
            (process.node if process else self.nodes[number % len(self.nodes)]).power_off()
        else:
            await self._processes.pop(number).exit(ENDS[word])

    async def _do(self, process, word):
        name, _, text = word.lstrip("<-+").removesuffix("...").removesuffix("~").partition("=")
        key, data = f"run/{name}", text.encode() or self._contents(name)
        if word == "|":
            self.wanted = await tree_of(process.node)
        elif re.fullmatch(r"[\d.]+s", word):
            await self.cluster.sleep(float(word[:-1]))
        elif word[0] == "<":
            await process.read(key)
        elif word[0] == "-":
            await process.remove(key)
        elif ">" in word:
            await process.rename(*(f"run/{part}" for part in word.split(">")))
        elif word.endswith("..."):
            await process.begin(key, data := data[: len(data) // 2])
        else:
            await process.write(key, data[: len(data) // 2] if word.endswith("~") else data)
        if word[0] == "+":
            self.wanted[key] = data

    def _contents(self, name):
        serial = b"%d" % next(self._serials)
        if name.endswith((".json", ".idx")):
            return serial
        size = 99 if "rng" in name else 1_100_000 if name.endswith(".params") else 140_000
        return pickle.dumps({"serial": serial, "w": bytes(size)})
