"""The checkpoints that are saved and loaded, and the names of the rows and columns. It needs no torch."""

from typing import NamedTuple

REGION = "us-east-1"
OURS, CONNECTOR = SYSTEMS = "ckptfs", "s3torchconnector"
RATIO = "ckptfs / connector"
DCP, TORCH, MAPPED, SAFETENSORS = "dcp", "torch", "mapped", "safetensors"
# the rows of each tensor of a layer
LAYER = {
    **dict.fromkeys(("q", "k", "v", "o"), 1024),
    **dict.fromkeys(("gate", "up", "down"), 3072),
    **dict.fromkeys(("norm_a", "norm_b"), 8),
}
VOCABULARY = 8192


class Place(NamedTuple):
    """The directory of a checkpoint: in a mount, or an s3:// URL that the connector finds at *endpoint*."""

    path: str
    endpoint: str = ""


class Model(NamedTuple):
    """A transformer, split evenly among ranks. At full width, it has 52 MiB for each layer, and 64 MiB more."""

    form: str
    ranks: int = 1
    layers: int = 11
    width: int = 1024
    only: tuple[str, ...] = ("",)  # how the names of the tensors that are loaded begin
    is_from_gpu: bool = False  # DCP then writes the tensors of a file in the order of their sizes

    def _rows(self) -> dict[str, int]:
        layers = {f"layers.{n}.{name}": LAYER[name] for n in range(self.layers) for name in LAYER}
        return {"embed": VOCABULARY, **layers, "head": VOCABULARY}

    def positions(self) -> dict[str, int]:
        return {name: position for position, name in enumerate(self._rows())}

    def shapes(self) -> dict[str, tuple[int, int]]:
        """Returns the shapes of the tensors of one rank."""
        return {
            name: (rows // self.ranks, self.width)
            for name, rows in self._rows().items()
            if name.startswith(self.only)
        }

    def size_bytes(self) -> int:
        return 4 * self.ranks * sum(rows * width for rows, width in self.shapes().values())

    def whole(self) -> Model:
        return self._replace(only=("",))


class Case(NamedTuple):
    """*directory*: of a save; {} stands for its step."""

    row: str
    model: Model
    directory: str = "step_{}"


_SHARDED = Model(DCP, 4, is_from_gpu=True)
_STAGE = _SHARDED._replace(only=("layers.4.", "layers.5.", "layers.6."))  # of a pipeline
_SMALL = Model(DCP, 8, layers=2)
LOADS = {
    "mmap": Case("cold `torch.load(mmap=True)`", Model(MAPPED)),
    "torch": Case("cold `torch.load`", Model(TORCH)),
    "safetensors": Case("cold load by safetensors", Model(SAFETENSORS)),
    "dcp": Case("cold `dcp.load`, 4 ranks", _SHARDED),
    "partial": Case("cold `dcp.load` of a quarter", _STAGE),
}
# A node with 128 transfers fetches a small checkpoint at once. These are larger than its allowance for readahead.
_QUARTER = tuple(f"layers.{number}." for number in range(4, 9))
LARGE_LOADS = {
    f"large-{name}": Case(
        f"{row}, large", model._replace(layers=20, only=_QUARTER if model == _STAGE else model.only)
    )
    for name, (row, model, _) in LOADS.items()
}
RESUMES = {
    "new-nodes": Case(
        "`dcp.load` on three new nodes, after initialisation", _SHARDED._replace(ranks=3)
    )
}
SAVES = {
    "numbered": Case("until a numbered `dcp.save` is durable", _SMALL),
    "overwritten": Case("until an overwritten save is durable", _SMALL, "last"),
    "renamed": Case("until a renamed save is durable", _SMALL, "last.tmp"),
    "stalled": Case("until a save with one stalled part is durable", Model(DCP, layers=4)),
}
CASES = LOADS | LARGE_LOADS | RESUMES | SAVES
STALL = "training waits for `dcp.save`"
# further rows of a case
DEPTH, FETCHED = "depth of requests: {}", "bytes fetched for each byte needed: {}"
