"""The fifth phase: the store gets the files that it lacks."""
