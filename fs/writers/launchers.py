"""Finds the ids that launchers put into the environment of each process of a job. Pure.

Invariant: the record of writers gets only hashes, because an environment can hold secrets.
"""

import xxhash

# The variables of each line together name a job.
_IDS = (
    (b"CKPTFS_DIR",),  # `ckptfs run` has a mount for each job
    (b"SLURM_JOB_ID",),
    (b"PBS_JOBID",),
    (b"LSB_JOBID",),
    (b"TORCHELASTIC_RUN_ID",),
    (b"MASTER_ADDR", b"MASTER_PORT"),  # also set by the training operators of Kubernetes
    (b"PET_MASTER_ADDR", b"PET_MASTER_PORT"),
    (b"PMIX_NAMESPACE",),  # Open MPI
    (b"PMI_KVSNAME",),  # MPICH
    (b"RAY_JOB_ID",),
)
_DEFAULTS = {b"", b"none", b"localhost", b"127.0.0.1", b"::1"}  # unrelated jobs share these


def launchers_in(environment: bytes) -> tuple[int, ...]:
    """Returns the ids in the contents of /proc/PID/environ. Processes with a common one belong to one job."""
    variables = dict(entry.partition(b"=")[::2] for entry in environment.split(b"\0"))
    ids = {names: [variables.get(name, b"") for name in names] for names in _IDS}
    return tuple(
        xxhash.xxh3_64_intdigest(b"\0".join((*names, *values)))
        for names, values in ids.items()
        if _DEFAULTS.isdisjoint(values)
    )
