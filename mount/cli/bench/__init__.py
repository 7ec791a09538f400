"""`ckptfs bench`."""
