"""This node's copy of the records that it uses."""
