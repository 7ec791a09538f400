#!/usr/bin/env python3
"""Uses the Hugging Face Trainer: saves every few steps, keeps two checkpoints, and resumes from the newest.

    ckptfs run --over ./run -- python examples/hf_trainer.py run

The model is tiny and has random weights, so nothing is downloaded. Only `output_dir` refers to the ckptfs mount.
"""

import argparse
import shutil
import sys
from pathlib import Path

import torch
from states import existing_directory, show
from transformers import GPT2Config, GPT2LMHeadModel, Trainer, TrainingArguments
from transformers.trainer_utils import get_last_checkpoint


class Tokens(torch.utils.data.Dataset):
    """Random tokens. The same index always returns the same tokens."""

    def __len__(self) -> int:
        return 64

    def __getitem__(self, index: int) -> dict[str, torch.Tensor]:
        tokens = torch.randint(0, 96, (24,), generator=torch.Generator().manual_seed(index))
        return {"input_ids": tokens, "labels": tokens.clone()}


def make_trainer(run: Path, max_steps: int) -> Trainer:
    torch.manual_seed(0)
    config = GPT2Config(vocab_size=96, n_positions=32, n_embd=48, n_layer=2, n_head=2)
    arguments = TrainingArguments(
        output_dir=str(run),
        max_steps=max_steps,
        save_steps=2,
        save_total_limit=2,
        per_device_train_batch_size=4,
        use_cpu=True,
        report_to=[],
        disable_tqdm=True,
    )
    return Trainer(model=GPT2LMHeadModel(config), args=arguments, train_dataset=Tokens())


def main() -> None:
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawTextHelpFormatter
    )
    parser.add_argument("directory", type=existing_directory, help="directory on a ckptfs mount")
    run: Path = parser.parse_args().directory / "hf_trainer"
    shutil.rmtree(run, ignore_errors=True)  # files of an earlier run
    make_trainer(run, 6).train()
    saved = get_last_checkpoint(str(run))
    second = make_trainer(run, 8)  # as after a restart
    second.train(resume_from_checkpoint=True)
    if second.state.global_step != 8 or saved is None or not saved.endswith("-6"):
        sys.exit(f"{run}: training did not resume from step 6; newest checkpoint: {saved}")
    kept = sorted(path.name for path in run.glob("checkpoint-*"))
    print(
        f"saved up to {saved}, went on to step {second.state.global_step}; kept: {', '.join(kept)}"
    )
    show(run)


if __name__ == "__main__":
    main()
