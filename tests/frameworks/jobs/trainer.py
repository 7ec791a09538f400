"""A small transformers Trainer run: trainer.py OUTPUT_DIR MAX_STEPS [resume].

Prints as JSON: a digest of the final weights, and the steps at which it started and ended.
"""

import hashlib
import json
import os
import sys
from pathlib import Path

import torch
from transformers import GPT2Config, GPT2LMHeadModel, Trainer, TrainerCallback, TrainingArguments


class Tokens(torch.utils.data.Dataset):
    """64 random sequences. The seed of each is its index."""

    def __len__(self) -> int:
        return 64

    def __getitem__(self, index: int) -> dict[str, torch.Tensor]:
        tokens = torch.randint(0, 96, (24,), generator=torch.Generator().manual_seed(index))
        return {"input_ids": tokens, "labels": tokens.clone()}


class FirstStep(TrainerCallback):
    """Remembers the step at which training started."""

    step = -1

    def on_train_begin(self, args, state, control, **kwargs) -> None:  # type: ignore[no-untyped-def]
        self.step = state.global_step


def main() -> None:
    output, max_steps, resume = Path(sys.argv[1]), int(sys.argv[2]), sys.argv[3:] == ["resume"]
    torch.set_num_threads(1)
    torch.manual_seed(1)
    width = int(os.environ.get("TRAINER_WIDTH", "48"))
    model = GPT2LMHeadModel(
        GPT2Config(vocab_size=96, n_positions=32, n_embd=width, n_layer=2, n_head=2)
    )
    first_step = FirstStep()
    trainer = Trainer(
        model=model,
        args=TrainingArguments(
            output_dir=str(output),
            max_steps=max_steps,
            per_device_train_batch_size=4,
            learning_rate=1e-3,
            # The default schedule depends on max_steps, so a short run would not be the beginning of a longer one.
            lr_scheduler_type="constant",
            save_steps=2,
            save_total_limit=int(os.environ.get("TRAINER_KEEPS", "2")),
            logging_steps=1,
            report_to=[],
            seed=5,
            use_cpu=True,
            ddp_backend=os.environ.get("TRAINER_BACKEND"),
            disable_tqdm=True,
            dataloader_num_workers=0,
        ),
        train_dataset=Tokens(),
        callbacks=[first_step],
    )
    trainer.train(resume_from_checkpoint=resume)

    digest = hashlib.sha256()
    for name, value in sorted(model.state_dict().items()):
        digest.update(name.encode())
        digest.update(value.numpy().tobytes())
    print(
        json.dumps(
            {
                "weights": digest.hexdigest(),
                "started_at": first_step.step,
                "ended_at": trainer.state.global_step,
            }
        )
    )
    if torch.distributed.is_initialized():
        # everything is saved, and gloo's threads can block a normal exit
        torch.distributed.barrier()
        sys.stdout.flush()
        os._exit(0)


main()
