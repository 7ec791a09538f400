"""Several tasks of srun or mpirun on one node share its mount."""
