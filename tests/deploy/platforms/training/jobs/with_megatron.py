"""Trains a layer that is split over all ranks, and saves it with megatron-core's distributed checkpoints.

That library leaves the names of the checkpoints and the pointer to its caller. Here they are as in Megatron-LM.
"""

import ranks
import torch
from megatron.core import dist_checkpointing

POINTER = "latest_checkpointed_iteration.txt"


class Job:
    def __init__(self, rank):
        torch.cuda.synchronize = lambda: None
        torch.cuda.current_device = lambda: "cpu"
        torch.distributed.init_process_group("gloo")
        torch.manual_seed(rank)
        self.rank = rank
        self.weight = torch.randn(ranks.WIDTH, ranks.WIDTH, requires_grad=True)
        self.optimizer = torch.optim.SGD([self.weight], lr=0.01, momentum=0.9)
        self.momentum = torch.zeros_like(self.weight)
        self.optimizer.state[self.weight]["momentum_buffer"] = self.momentum

    def shards(self):
        part = 0, self.rank, torch.distributed.get_world_size()
        return {
            key: dist_checkpointing.ShardedTensor.from_rank_offsets(key, tensor, part)
            for key, tensor in (("weight", self.weight.data), ("momentum", self.momentum))
        }

    def load(self, directory):
        if not (directory / POINTER).exists():
            return 0
        step = int((directory / POINTER).read_text())
        state = dist_checkpointing.load(self.shards(), str(directory / f"iter_{step:07d}"))
        self.weight.data.copy_(state["weight"])
        self.momentum.copy_(state["momentum"])
        return state["iteration"]

    def learn(self, batch):
        self.optimizer.zero_grad()
        (batch @ self.weight - batch).square().mean().backward()
        self.optimizer.step()

    def save(self, directory, step):
        checkpoint = directory / f"iter_{step:07d}"
        checkpoint.mkdir(exist_ok=True)
        torch.distributed.barrier()
        dist_checkpointing.save(self.shards() | {"iteration": step}, str(checkpoint))
        if self.rank == 0:
            (directory / POINTER).write_text(str(step))
        torch.distributed.barrier()

    def weights(self):
        return [self.weight]


def run_rank(rank, directory, options):
    return ranks.train(Job(rank), rank, directory, options)


del __file__  # otherwise each helper that the library spawns imports this file, and with it torch
ranks.launch(run_rank)
