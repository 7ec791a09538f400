"""The warm start: whether and how a job continues with the RAM of its last start."""
