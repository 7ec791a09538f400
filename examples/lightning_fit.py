#!/usr/bin/env python3
"""Uses Lightning: ModelCheckpoint keeps the two newest checkpoints and last.ckpt, from which `fit` resumes.

    ckptfs run --over ./run -- python examples/lightning_fit.py run

Only `dirpath` refers to the ckptfs mount.
"""

import argparse
import shutil
import sys
import warnings
from pathlib import Path

import lightning
import torch
from lightning.pytorch.callbacks import ModelCheckpoint
from states import existing_directory, show


class Model(lightning.LightningModule):
    """Linear regression."""

    def __init__(self) -> None:
        super().__init__()
        torch.manual_seed(0)
        self.layer = torch.nn.Linear(32, 1)

    def training_step(self, batch: list[torch.Tensor]) -> torch.Tensor:
        inputs, wanted = batch
        return torch.nn.functional.mse_loss(self.layer(inputs), wanted)

    def configure_optimizers(self) -> torch.optim.Optimizer:
        return torch.optim.AdamW(self.parameters(), lr=1e-2)


def fit(run: Path, max_steps: int, resume: Path | None) -> tuple[lightning.Trainer, Model]:
    generator = torch.Generator().manual_seed(0)
    inputs = torch.randn(128, 32, generator=generator)
    dataset = torch.utils.data.TensorDataset(inputs, inputs.sin().sum(1, keepdim=True))
    callback = ModelCheckpoint(
        dirpath=run, every_n_train_steps=2, save_top_k=2, monitor="step", mode="max", save_last=True
    )
    trainer = lightning.Trainer(
        accelerator="cpu",
        max_steps=max_steps,
        callbacks=[callback],
        logger=False,
        enable_progress_bar=False,
        enable_model_summary=False,
    )
    model = Model()
    trainer.fit(model, torch.utils.data.DataLoader(dataset, batch_size=16), ckpt_path=resume)
    return trainer, model


def main() -> None:
    warnings.filterwarnings("ignore")
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawTextHelpFormatter
    )
    parser.add_argument("directory", type=existing_directory, help="directory on a ckptfs mount")
    run: Path = parser.parse_args().directory / "lightning_fit"
    # Otherwise Lightning keeps last.ckpt of an earlier run, and writes last-v1.ckpt.
    shutil.rmtree(run, ignore_errors=True)
    fit(run, 6, None)
    saved = torch.load(run / "last.ckpt", weights_only=False)
    trainer, _ = fit(run, 10, run / "last.ckpt")  # as after a restart
    if (saved["global_step"], trainer.global_step) != (6, 10):
        sys.exit(f"{run}: training did not resume from step 6")
    print(f"saved at step 6, went on from {run / 'last.ckpt'} to step {trainer.global_step}")
    show(run)


if __name__ == "__main__":
    main()
