"""The other nodes of a running job: their progress, their deaths, and latecomers."""
