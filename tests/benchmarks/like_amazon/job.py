"""Saves and loads the tensors of a transformer with torch, through a mount or with the connector.

Ranks are forks, so that torch is imported once. Each load is compared with the saved values after its time has ended.
"""

import contextlib
import dataclasses
import gc
import multiprocessing
import os
import shutil
import tempfile
import time
import warnings
from collections.abc import Callable, Sequence
from functools import partial
from multiprocessing import connection

import safetensors.torch
import torch
import torch._dynamo  # otherwise each rank would import it, for DTensor
import torch.distributed as dist
import torch.distributed.checkpoint as dcp
from s3torchconnector import S3Checkpoint
from s3torchconnector._s3client import S3Client
from s3torchconnector.dcp import S3StorageReader, S3StorageWriter
from torch.distributed.device_mesh import init_device_mesh
from torch.distributed.tensor import DTensor, Shard

from tests.benchmarks.like_amazon.cases import DCP, MAPPED, REGION, SAFETENSORS, Model, Place
from tests.support.waiting import DEADLINE_S

Tensors = dict[str, torch.Tensor]
Period = tuple[float, float]  # start and end, in monotonic seconds


def save(model: Model, places: Sequence[Place], version: int = 0) -> Period:
    """Saves values that depend on *version*. A directory NAME.tmp then replaces NAME.

    The ranks are spread over *places*, which are the same directory as each node sees it.
    """
    return _run_ranks(_save, model, places, version)


def load(model: Model, places: Sequence[Place], version: int = 0) -> Period:
    """Loads into tensors that exist. Raises EOFError unless they get the values of that *version*."""
    return _run_ranks(_load, model, places, version)


def _run_ranks(action: Callable, model: Model, places: Sequence[Place], version: int) -> Period:
    context = multiprocessing.get_context("fork")
    gc.freeze()  # a collection in a fork would copy the pages of all imported objects
    with tempfile.TemporaryDirectory() as meeting, contextlib.ExitStack() as stack:
        run_rank = partial(_run_rank, action, model, places, version, f"file://{meeting}/ranks")
        ranks, periods = {}, []
        for rank in range(model.ranks):
            ours, theirs = map(stack.enter_context, context.Pipe())
            process = context.Process(target=_report, args=(theirs, run_rank, rank))
            process.start()
            stack.callback(process.join)
            stack.callback(process.kill)
            theirs.close()
            ranks[ours] = rank
        while ranks:
            links = connection.wait(ranks, DEADLINE_S)
            assert links, f"the ranks {[*ranks.values()]} have not ended"
            periods.append(links[0].recv())  # EOFError: the rank has failed, and printed why
            del ranks[links[0]]
    starts_s, ends_s = zip(*periods, strict=True)
    return min(starts_s), max(ends_s)


def _report(link: connection.Connection, run_rank: Callable[[int], Period], rank: int) -> None:
    link.send(run_rank(rank))
    time.sleep(DEADLINE_S)  # until it is killed; its end would break the barrier of a slower rank


def _run_rank(
    action: Callable, model: Model, places: Sequence[Place], version: int, meeting: str, rank: int
) -> Period:
    warnings.simplefilter("ignore")
    torch.set_num_threads(1)
    values = {name: 1.0 + version + rank / 8 + place for name, place in model.positions().items()}
    state = tensors = {
        name: torch.full(shape, values[name] if action is _save else 0.0)
        for name, shape in model.shapes().items()
    }
    dist.init_process_group("gloo", meeting, rank=rank, world_size=model.ranks)
    if model.form == DCP:
        mesh = init_device_mesh("cpu", (model.ranks,))
        state = {name: DTensor.from_local(tensors[name], mesh, [Shard(0)]) for name in tensors}
    dist.barrier()
    began_s = time.monotonic()
    action(model, places[rank % len(places)], state)
    ended_s = time.monotonic()
    dist.barrier()  # slower ranks need the CPUs
    for name, tensor in tensors.items():
        assert tensor.aminmax() == (values[name],) * 2, f"rank {rank} has wrong values in {name}"
    return began_s, ended_s


def _save(model: Model, place: Place, state: Tensors) -> None:
    if model.form != DCP:
        os.makedirs(place.path)
        write = safetensors.torch.save_file if model.form == SAFETENSORS else torch.save
        write(state, _file_of(model, place))
        return
    writer = _dcp_storage(place, dcp.FileSystemWriter, S3StorageWriter)
    if model.is_from_gpu:
        writer.write_data = partial(_write_by_size, writer.write_data)
    dcp.save({"model": state}, storage_writer=writer)
    if place.path.endswith(".tmp") and dist.get_rank() == 0:
        final = place.path.removesuffix(".tmp")
        if os.path.exists(final):
            shutil.rmtree(final)
        os.rename(place.path, final)


def _write_by_size(write_data: Callable, plan: dcp.SavePlan, planner: dcp.SavePlanner) -> object:
    items = sorted(plan.items, key=lambda item: item.tensor_data.chunk.sizes.numel())
    return write_data(dataclasses.replace(plan, items=items), planner)


def _load(model: Model, place: Place, state: Tensors) -> None:
    if model.form == DCP:
        reader = _dcp_storage(place, dcp.FileSystemReader, S3StorageReader)
        dcp.load({"model": state}, storage_reader=reader)
        return
    path, is_safetensors = _file_of(model, place), model.form == SAFETENSORS
    if place.endpoint:  # the connector cannot map a file
        with S3Checkpoint(REGION, endpoint=place.endpoint).reader(path) as file:
            loaded = safetensors.torch.load(file.read()) if is_safetensors else torch.load(file)
    elif is_safetensors:
        loaded = safetensors.torch.load_file(path)
    else:
        loaded = torch.load(path, mmap=model.form == MAPPED)
    for name, tensor in state.items():
        tensor.copy_(loaded[name])


def _file_of(model: Model, place: Place) -> str:
    return f"{place.path}/model.{'safetensors' if model.form == SAFETENSORS else 'pt'}"


def _dcp_storage(place: Place, of_mount: type, of_connector: type) -> object:
    if not place.endpoint:
        return of_mount(place.path)
    storage = of_connector(REGION, place.path)
    storage.fs._client = S3Client(REGION, endpoint=place.endpoint)  # it has no such argument
    return storage
