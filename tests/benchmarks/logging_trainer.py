"""Runs the Hugging Face Trainer, which logs each step to TensorBoard. A sleep stands for the GPU.

Each line of the input has a directory and a number of steps, as JSON. The answer is the mean length of a step.
"""

import contextlib
import json
import sys
import time

import torch
from transformers import GPT2Config, GPT2LMHeadModel, Trainer, TrainerCallback, TrainingArguments

STEP_S = 0.2


class Steps(TrainerCallback):
    def __init__(self):
        self.began_s = []

    def on_step_begin(self, *arguments, **options):
        self.began_s.append(time.monotonic())

    def on_optimizer_step(self, *arguments, **options):
        time.sleep(max(0, self.began_s[-1] + STEP_S - time.monotonic()))


def step_s(directory, count):
    config = GPT2Config(vocab_size=96, n_positions=32, n_embd=16, n_layer=1, n_head=1)
    tokens, steps = torch.arange(8), Steps()
    arguments = TrainingArguments(
        output_dir=directory, max_steps=count, logging_steps=1, save_strategy="no",
        report_to=["tensorboard"], use_cpu=True, disable_tqdm=True,
    )  # fmt: skip
    data = [{"input_ids": tokens, "labels": tokens}] * 8 * count
    Trainer(GPT2LMHeadModel(config), arguments, train_dataset=data, callbacks=[steps]).train()
    return (steps.began_s[-1] - steps.began_s[0]) / (count - 1)


if __name__ == "__main__":
    torch.set_num_threads(1)
    for line in sys.stdin:
        with contextlib.redirect_stdout(None):
            answer = step_s(*json.loads(line))
        print(json.dumps(answer), flush=True)
