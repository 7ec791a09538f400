"""Names and version of the state that supervisor, workers and commands share. Standard library only."""

# Version of all that a worker takes over: its arguments, its messages, and the files of fs.fuse.takeover.
# An argument or a message that the other side may ignore or omit needs no new version.
SHARED_FORMAT = 1
# The same on a mount whose kernel sends the locks of fcntl(2), and has a file handle for each open.
SHARED_FORMAT_WITH_LOCKS = 2
ASIDE = ".aside-"  # follows the name of a mount whose files were set aside
# in the run directory
PORT_FILE = "metrics.port"  # the port of /metrics, which the next worker reuses
AGENT_FILE = "agent.json"  # the status of mount.forming.agent; stays after an unmount
KERNEL_FILE = "kernel-state"  # of a mount that has joined another cluster (fs.fuse.kernel_state)
BOARD_FILE = "board"  # of a job's node: "SESSION PLACE" of the board that admits nodes
FENCE_FILE = "fence"  # of a job's node: who has taken its store; empty while that is unknown
RESCUE_FILE = "rescued"  # of an arena that was set aside: a warning about its unsaved files
LEFT_FILE = "left-{}"  # beside it: the same for the user with this number
ASIDES_FILE = "asides"  # the names of a mount's asides, for users who cannot list them
UPLOADED_FILE = "uploaded-{}"  # for the user with this number: where the files of an aside are now
OWNERS_FILE = "owners"  # of a job's node: the owners of the store for which its arena counts
EARLIER_STATE = "earlier-state"  # of a job's node: a directory; see mount.run.restart.surviving
RELOAD_FILE = "reload.json"  # changed settings for the next worker
