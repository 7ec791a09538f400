"""The stages of mount.daemon.builder that need no cluster."""
