"""`ckptfs report`."""
