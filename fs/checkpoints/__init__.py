"""The model of checkpoints: series, order, completeness and pointers. Pure."""
