"""`ckptfs bench`, and its trial of a plain directory with and without `ckptfs run`."""
