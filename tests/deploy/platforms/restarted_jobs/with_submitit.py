"""with_submitit.py DIRECTORY: submits a job, and prints its ID. On SIGUSR2, submitit lets it save, and requeues it."""

import os
import sys
import time

import submitit
import torch


def make_weights():
    return torch.rand(24 << 20, generator=torch.Generator().manual_seed(0))


class Training:
    def __call__(self, out, resume_from=None):
        if resume_from:
            assert torch.equal(torch.load(resume_from), make_weights())
            os.write(1, f"resumed on {os.uname().nodename}\n".encode())
            return
        os.write(1, b"training\n")
        while True:
            time.sleep(0.1)

    def checkpoint(self, out, resume_from=None):
        torch.save(make_weights(), path := f"{out}/step_1.pt")
        return submitit.helpers.DelayedSubmission(self, out, path)


if __name__ == "__main__":
    directory = sys.argv[1]
    executor = submitit.SlurmExecutor("submitit", python=f"ckptfs run --over {directory} -- python")
    output = ["--output", "slurm-%j.out", "--error", "slurm-%j.out"]
    executor.update_parameters(nodes=3, ntasks_per_node=1, time=60, exclude="d", srun_args=output)
    print(executor.submit(Training(), directory).job_id)
