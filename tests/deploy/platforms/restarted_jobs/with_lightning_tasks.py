"""with_lightning_tasks.py DIRECTORY: Lightning with a task for each rank. Its first start dies in the fourth save.

Before steps 4 and 5, it waits for a file such as DIRECTORY-4 in the home. With `evaluate`, it loads checkpoints.
"""

import os
import resource
import signal
import sys
import time
from pathlib import Path

import lightning
import torch
from lightning.pytorch.callbacks import ModelCheckpoint

RUN, SIZE = Path(sys.argv[1]), 1 << 20


def say(text):
    os.write(1, f"{text}\n".encode())


def await_flag(name):
    while not Path(f"{RUN.name}-{name}").exists():
        time.sleep(0.2)


def die_inside_write(event, arguments):
    """Lets the kernel kill this process when it has written a quarter of last.ckpt."""
    if event == "open" and str(arguments[0]).endswith("last.ckpt") and arguments[2] & os.O_WRONLY:
        say("dying")
        signal.signal(signal.SIGXFSZ, signal.SIG_DFL)
        resource.setrlimit(resource.RLIMIT_CORE, (0, 0))
        resource.setrlimit(resource.RLIMIT_FSIZE, (SIZE, SIZE))


class Model(lightning.LightningModule):
    def __init__(self):
        super().__init__()
        self.layer = torch.nn.Linear(1, 1)
        self.register_buffer("weights", torch.zeros(SIZE))

    def training_step(self, batch):
        time.sleep(2)
        self.weights += 1
        return self.layer(batch).sum()

    def configure_optimizers(self):
        return torch.optim.SGD(self.parameters())

    def on_train_start(self):
        say(f"started at {self.global_step} with {self.weights.unique().tolist()}")

    def on_train_batch_start(self, *_):
        if (step := self.global_step + 1) >= 4:
            say(f"before step {step}")
            await_flag(step)
            if os.environ["SLURM_STEP_ID"] == "0":
                sys.addaudithook(die_inside_write)


def train():
    saves = ModelCheckpoint(RUN, "{step}", save_last=True, save_top_k=-1, every_n_train_steps=1)
    trainer = lightning.Trainer(
        accelerator="cpu",
        strategy="ddp",
        num_nodes=3,
        devices=2,
        max_steps=5,
        default_root_dir=RUN,
        callbacks=[saves],
        enable_progress_bar=False,
    )
    trainer.fit(Model(), torch.utils.data.DataLoader(torch.ones(60, 1)), ckpt_path="last")


def evaluate(name):
    say(f"evaluated {Model.load_from_checkpoint(RUN / name).weights.unique().tolist()}")


if __name__ == "__main__":
    if sys.argv[2:] == ["evaluate"]:
        evaluate("step=3.ckpt")
        await_flag("end")
        evaluate("last.ckpt")
    else:
        train()
