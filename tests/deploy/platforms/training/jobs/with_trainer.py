"""Resumes the Trainer if it has a checkpoint. It keeps two, and logs each step for TensorBoard.

After each save and at the end, all ranks save one tokenizer into one directory, as many scripts do. After a step of
--pause, the job waits for the file ~/continue-STEP.
"""

import time
from pathlib import Path

import ranks
import tokenizers
import torch
from transformers import (
    GPT2Config,
    GPT2LMHeadModel,
    PreTrainedTokenizerFast,
    Trainer,
    TrainerCallback,
    TrainingArguments,
)

WORDS = {f"word{number}": number for number in range(50_000)}


class Callback(TrainerCallback):
    def __init__(self, directory, pauses):
        self.directory, self.pauses = directory, pauses
        words = tokenizers.Tokenizer(tokenizers.models.WordLevel(WORDS, "word0"))
        self.tokenizer = PreTrainedTokenizerFast(tokenizer_object=words)
        self.lengths_s = []

    def save_tokenizer(self, directory):
        torch.distributed.barrier()
        began_s = time.monotonic()
        self.tokenizer.save_pretrained(directory)
        torch.distributed.barrier()
        self.lengths_s.append(time.monotonic() - began_s)
        assert PreTrainedTokenizerFast.from_pretrained(directory).get_vocab() == WORDS

    def on_train_begin(self, args, state, control, **_):
        ranks.say(f"began at step {state.global_step}")

    def on_step_begin(self, args, state, control, **_):
        step = state.global_step
        while step in self.pauses and not (Path.home() / f"continue-{step}").exists():
            time.sleep(0.2)

    def on_save(self, args, state, control, **_):
        self.save_tokenizer(self.directory / f"checkpoint-{state.global_step}")


def run_rank(rank, directory, options):
    model = GPT2LMHeadModel(
        GPT2Config(vocab_size=96, n_positions=8, n_embd=16, n_layer=1, n_head=2)
    )
    arguments = TrainingArguments(
        output_dir=str(directory),
        max_steps=options.steps,
        per_device_train_batch_size=2,
        lr_scheduler_type="constant",  # the default depends on max_steps
        save_steps=4,
        save_total_limit=2,
        logging_steps=1,
        report_to="tensorboard",
        use_cpu=True,
        ddp_backend="gloo",
        disable_tqdm=True,
    )
    data = [{"input_ids": tokens, "labels": tokens} for tokens in torch.randint(96, (256, 8))]
    callback = Callback(directory, options.pause)
    trainer = Trainer(model=model, args=arguments, train_dataset=data, callbacks=[callback])
    trainer.train(resume_from_checkpoint=any(directory.glob("checkpoint-*")))
    trainer.save_model(directory / "final")
    callback.save_tokenizer(directory / "final")
    return {"weights": ranks.digest_of(model.parameters()), "lengths_s": callback.lengths_s}


ranks.launch(run_rank)
