"""The cluster stage of mount.daemon.builder, and the objects that coordinate its parts."""
