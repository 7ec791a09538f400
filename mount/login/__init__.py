"""A directory store as a machine without a mount sees it, such as a login node."""
