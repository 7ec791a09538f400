"""The parts of the supervisor. Standard library only."""
