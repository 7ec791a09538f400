"""The five places of a site, each with its current machine, and what can happen to them."""

import itertools
import shutil
import subprocess
from collections.abc import Collection, Iterator, Mapping, Sequence
from pathlib import Path

from tests.cluster.healing import network
from tests.cluster.healing.machine import Identity, Machine

PLACES = range(5)


class Machines:
    def __init__(
        self, scratch: Path, logs: Path, command: Sequence[str], env: Mapping[str, str]
    ) -> None:
        self._scratch, self._logs, self._command, self._env = scratch, logs, command, env
        self._numbers = itertools.count(1)
        self._boots = itertools.count(1)
        self._current: dict[int, Machine] = {}
        self._hosts = scratch / "hosts"
        self._hosts.write_text("127.0.0.1 localhost\n")
        subprocess.run(["mount", "--bind", self._hosts, "/etc/hosts"], check=True)
        for place in PLACES:
            self._boot(place, self._new_identity())

    def __iter__(self) -> Iterator[Machine]:
        return iter(self._current.values())

    def __getitem__(self, place: int) -> Machine:
        return self._current[place]

    def power_off(self, places: Collection[int]) -> None:
        network.unplug(self[place].pid for place in places)
        for place in places:
            self[place].power_off()

    def reboot(self, place: int) -> None:
        self._boot(place, self[place].identity)

    def take_image(self, place: int, *, keeps_older: bool) -> None:
        """Copies the disk of a machine at one moment, unless it *keeps_older* and has an image."""
        machine, image = self[place], self[place].identity.disk.with_suffix(".image")
        if not (keeps_older and image.exists()):
            shutil.rmtree(image, ignore_errors=True)
            machine.pause()
            subprocess.run(
                ["cp", "-a", "--sparse=always", machine.identity.disk, image], check=True
            )
            machine.resume()

    def restore(self, place: int) -> None:
        disk = self[place].identity.disk
        shutil.rmtree(disk)
        subprocess.run(["cp", "-a", disk.with_suffix(".image"), disk], check=True)
        self.reboot(place)

    def replace(
        self, place: int, *, keeps_name: bool, keeps_address: bool, ahead_s: int = 0
    ) -> None:
        old, new = self[place].identity, self._new_identity()
        shutil.rmtree(old.disk)
        shutil.rmtree(old.disk.with_suffix(".image"), ignore_errors=True)
        name = old.name if keeps_name else new.name
        address = old.address if keeps_address else new.address
        self._boot(place, Identity(name, address, new.disk, ahead_s))

    def cut(self, places: Collection[int], *, together: bool, from_store: bool) -> None:
        """Cuts machines off from the others. *together*: they still reach each other."""

        def side(place: int) -> object:
            return place in places and (together or f"only {place}")

        for place in PLACES:
            lost = [self[other].identity.address for other in PLACES if side(other) != side(place)]
            network.drop(self[place].pid, lost + [network.HUB] * (from_store and place in places))
        if from_store:
            network.drop(None, [self[place].identity.address for place in places])

    def connect(self) -> None:
        for pid in (None, *(machine.pid for machine in self)):
            network.drop_nothing(pid)

    def _new_identity(self) -> Identity:
        number = next(self._numbers)
        disk = self._scratch / f"disk-{number}"
        disk.mkdir()
        return Identity(f"node-{number}", network.address_of(number), disk)

    def _boot(self, place: int, identity: Identity) -> None:
        known = {key: machine.identity for key, machine in self._current.items()}
        lines = [f"{one.address} {one.name}\n" for one in (known | {place: identity}).values()]
        self._hosts.write_text("".join(["127.0.0.1 localhost\n", *lines]))
        log = self._logs / f"boot-{next(self._boots):03}-place-{place}-{identity.name}.log"
        self._current[place] = Machine(identity, self._command, self._env, log)
