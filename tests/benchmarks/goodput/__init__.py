"""The time that failures and saves cost a job, with and without `ckptfs run`."""
