"""Trains a small model with ZeRO on CPUs. DeepSpeed itself names the checkpoints and writes `latest`."""

import importlib

import deepspeed
import ranks
import torch


class Job:
    def __init__(self, stage):
        # Otherwise DeepSpeed compiles an all-reduce through shared memory, which real nodes lack.
        deepspeed.ops.__compatible_ops__["deepspeed_shm_comm"] = False
        deepspeed.init_distributed("gloo")
        layers = [torch.nn.Linear(ranks.WIDTH, ranks.WIDTH) for _ in range(2)]
        model = torch.nn.Sequential(layers[0], torch.nn.Tanh(), layers[1])
        zero = {"stage": stage, "reduce_bucket_size": 1 << 16}
        self.engine, *_ = deepspeed.initialize(
            model=model,
            optimizer=torch.optim.Adam(model.parameters(), lr=0.01),
            config={"train_micro_batch_size_per_gpu": 8, "zero_optimization": zero},
        )

    def load(self, directory):
        self.engine.load_checkpoint(str(directory))
        return self.engine.global_steps

    def learn(self, batch):
        self.engine.backward((self.engine(batch) - batch).square().mean())
        self.engine.step()

    def save(self, directory, step):
        self.engine.save_checkpoint(str(directory))

    def weights(self):
        return list(map(deepspeed.utils.safe_get_full_fp32_param, self.engine.parameters()))


def run_rank(rank, directory, options):
    return ranks.train(Job(options.stage), rank, directory, options)


# Otherwise each rank imports these, which takes most of its time.
for module in ("torch._dynamo", "deepspeed.runtime.zero.muon.muon_optimizer"):
    importlib.import_module(module)
ranks.launch(run_rank)
