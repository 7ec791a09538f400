"""The trial of a plain directory, with and without `ckptfs run`."""
