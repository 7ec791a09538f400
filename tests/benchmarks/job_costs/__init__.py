"""What saves and restarts cost a job, without and with ckptfs: `python -m tests.benchmarks.job_costs`."""
