"""Trains a small GPT-2 with the Trainer. Each rank saves its own rng_state_N.pth. See other_ranks.py."""

import time

import other_ranks
import torch
from transformers import GPT2Config, GPT2LMHeadModel, Trainer, TrainerCallback, TrainingArguments
from transformers.trainer_utils import get_last_checkpoint


class Reporter(TrainerCallback):
    """Reports the resume, and halts the job after its last save."""

    def on_train_begin(self, args, state, control, model, **kwargs):
        self.last_step = state.global_step + saves * other_ranks.SAVE_STEPS
        other_ranks.report_load(state.global_step, model.parameters())

    def on_step_end(self, args, state, control, **kwargs):
        time.sleep(other_ranks.STEP_S)

    def on_save(self, args, state, control, **kwargs):
        if state.global_step == self.last_step:
            other_ranks.report_save_and_halt(self.last_step)


def evaluate(checkpoint):
    model = GPT2LMHeadModel.from_pretrained(checkpoint)
    other_ranks.report_load(int(checkpoint.rpartition("-")[2]), model.parameters())


def train(checkpoint):
    config = GPT2Config(vocab_size=96, n_positions=32, n_embd=96, n_layer=2, n_head=2)
    arguments = TrainingArguments(
        output_dir=str(run),
        max_steps=1000,
        per_device_train_batch_size=2,
        learning_rate=1e-3,
        save_steps=other_ranks.SAVE_STEPS,
        report_to=[],
        use_cpu=True,
        ddp_backend="gloo",
        disable_tqdm=True,
    )
    texts = [{"input_ids": tokens, "labels": tokens} for tokens in torch.randint(96, (96, 24))]
    trainer = Trainer(GPT2LMHeadModel(config), arguments, train_dataset=texts, callbacks=[Reporter])
    trainer.train(resume_from_checkpoint=checkpoint)


run, saves = other_ranks.join()
newest = get_last_checkpoint(run) if run.exists() else None
if saves:
    train(newest)
else:
    evaluate(newest)
