"""What a job tells: in its output, and in its store."""
