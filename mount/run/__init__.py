"""`ckptfs run`: a mount, or a cluster, for the time of one job."""
