"""with_lightning.py DIRECTORY: on SIGUSR1, Lightning saves and requeues the job. It finds that save by itself."""

import os
import sys
import time

import lightning
import torch


def make_weights():
    return torch.rand(24 << 20, generator=torch.Generator().manual_seed(0))


class Model(lightning.LightningModule):
    def __init__(self):
        super().__init__()
        self.layer = torch.nn.Linear(1, 1)
        self.register_buffer("weights", torch.zeros_like(make_weights()))

    def training_step(self, batch):
        return self.layer(batch).sum()

    def configure_optimizers(self):
        return torch.optim.SGD(self.parameters())

    def on_train_start(self):
        if "SLURM_RESTART_COUNT" in os.environ:
            assert self.global_step == 2 and torch.equal(self.weights, make_weights())
            os.write(1, f"resumed on {os.uname().nodename}\n".encode())

    def on_train_batch_end(self, *_):
        if self.global_step == 2:  # a long step, so that the signal finds all ranks in the same one
            self.weights.copy_(make_weights())
            os.write(1, b"training\n")
            while True:
                time.sleep(0.1)


if __name__ == "__main__":
    trainer = lightning.Trainer(
        accelerator="cpu",
        strategy="ddp",
        num_nodes=3,
        max_steps=3,
        default_root_dir=sys.argv[1],
        logger=False,
        enable_checkpointing=False,
        enable_progress_bar=False,
    )
    trainer.fit(Model(), torch.utils.data.DataLoader(torch.ones(30, 1)))
