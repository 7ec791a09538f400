"""The last safe checkpoint in the object store: its upload, and its manifest."""
