"""Frees and describes the RAM of a mount that will not be continued: that of a job, or of a cluster that has ended."""
