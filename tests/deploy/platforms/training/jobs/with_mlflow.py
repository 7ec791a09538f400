"""Each rank logs a metric to one run in MLflow's file store, and then reads the metrics of all ranks."""

import time

import ranks
import torch
from mlflow import MlflowClient


def run_rank(rank, directory, options):
    torch.distributed.init_process_group("gloo")
    shared = [None]
    if rank == 0:
        client = MlflowClient(directory.as_uri())
        shared = [client.create_run(client.create_experiment("tiny")).info.run_id]
        client.log_param(shared[0], "steps", options.steps)
        client.log_text(shared[0], "a note", "note.txt")
    torch.distributed.broadcast_object_list(shared)
    client, (run,) = MlflowClient(directory.as_uri()), shared
    lengths_s = []
    for step in range(options.steps):
        began_s = time.monotonic()
        client.log_metric(run, f"loss{rank}", rank + step / 8, step=step)
        lengths_s.append(time.monotonic() - began_s)
    torch.distributed.barrier()
    if rank == 0:
        client.set_terminated(run)
    torch.distributed.barrier()
    (found,) = client.search_runs([client.get_experiment_by_name("tiny").experiment_id])
    metrics = {
        key: [point.value for point in client.get_metric_history(run, key)]
        for key in found.data.metrics
    }
    read = {"status": found.info.status, "parameters": found.data.params, "metrics": metrics}
    return {"read": read, "lengths_s": lengths_s}


ranks.launch(run_rank)
