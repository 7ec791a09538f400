"""A rank of the Hugging Face Trainer. It resumes, trains one step, and saves.

Rank 0 writes the weights and Adam's state, which is twice as large, and all ranks read both.
"""

import time
from collections.abc import Callable
from types import SimpleNamespace

import torch
import torch.distributed as dist
from transformers import Trainer, TrainerCallback, TrainerControl, TrainerState, TrainingArguments


class Weights(torch.nn.Module):
    def __init__(self, values: torch.Tensor) -> None:
        super().__init__()
        self.values = torch.nn.Parameter(values)

    def forward(self, inputs: torch.Tensor) -> dict[str, torch.Tensor]:
        return {"loss": self.values.square().mean() * inputs.mean()}


class Stopwatch(TrainerCallback):
    def __init__(self, record: Callable[..., None]) -> None:
        self._record = record

    def on_train_begin(self, args: object, state: TrainerState, *_: object, **__: object) -> None:
        dist.barrier()
        self._record("loaded", step=state.global_step)

    def on_step_end(
        self, args: object, state: TrainerState, control: TrainerControl, **_: object
    ) -> None:
        control.should_save = control.should_training_stop = True
        dist.barrier()
        self._record("saving", step=state.global_step)

    def on_save(self, *_: object, **__: object) -> None:
        dist.barrier()
        self._record("continues")


def warm_up() -> None:
    """Imports the modules that the first calls need."""
    torch.optim.AdamW(Weights(torch.zeros(1)).parameters()).state_dict()


def run(plan: SimpleNamespace, record: Callable[..., None]) -> None:
    torch.manual_seed(0)
    values = torch.rand(plan.mib << 18)
    model = Weights(values.clone() if plan.is_first else torch.zeros_like(values))
    arguments = TrainingArguments(
        output_dir=plan.out,
        learning_rate=0,  # so the loaded weights must equal the first ones
        save_total_limit=2,
        use_cpu=True,
        ddp_backend="gloo",
        ddp_find_unused_parameters=False,
        report_to=[],
        disable_tqdm=True,
    )
    data = [{"inputs": torch.ones(1)}] * 10_000
    trainer = Trainer(model, arguments, train_dataset=data, callbacks=[Stopwatch(record)])
    time.sleep(plan.init_s)
    dist.barrier()
    record("loading")
    trainer.train(resume_from_checkpoint=not plan.is_first)
    assert torch.equal(model.values, values), "wrong values"
