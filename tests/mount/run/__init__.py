"""Tests of `ckptfs run`."""
