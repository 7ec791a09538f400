"""Five machines with `--cluster auto` and a training job, under seeded faults that nobody repairs."""
