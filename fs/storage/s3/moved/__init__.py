"""Requests to an S3 service that run in a mover (fs.storage.files.movers)."""
