"""Exit statuses of `ckptfs`. Scripts rely on them."""

EXIT_FAILED = 1
EXIT_USAGE = 2  # wrong usage or configuration
EXIT_NO_MOUNT = 3
EXIT_BUSY = 4
EXIT_TIMED_OUT = 5
EXIT_NOT_DURABLE = 6
EXIT_CANNOT_TELL = 7  # the answer depends on something that cannot be read
EXIT_INTERRUPTED = 130  # as in shells: 128 + SIGINT
