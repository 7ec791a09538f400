"""The names of the rows of the race, and of the rivals."""

STALL, SAFE, DURABLE = "stall of torch.save", "until it survives the node", "until durable"
LOAD = "torch.load on a new node"
KILLED, SILENT = "from a kill to the end of the load", "the same if the node is silent"
MOUNTED = "the same on a node that is mounted already"
SMALL_STALL, SMALL_DURABLE = "small files: stall", "small files: until durable"
MOUNTING = "start of a mount"
ONE_FILE = STALL, SAFE, DURABLE, LOAD, KILLED, MOUNTED, SILENT, MOUNTING, SMALL_STALL, SMALL_DURABLE
SERIES = "training waits", SAFE, DURABLE, "load on a node without a copy"
RANKS, SAFETENSORS, MAPPED = "8 ranks save", "a save by safetensors", "a load by mmap"
USER, ROOT = "without root", "as root"
RIVALS = "JuiceFS", "rclone", "s3fs"
