"""Generated ordinary programs lose a node, and must find the bytes that they had synced."""
