"""TLS connections between nodes whose encryption runs in a mover (fs.storage.files.movers)."""
