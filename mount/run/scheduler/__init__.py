"""What Slurm, mpirun and torchrun say about a job: its step, its nodes and its time limit."""
