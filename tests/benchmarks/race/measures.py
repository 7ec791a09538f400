"""The names of the rows of the race, and of the rivals."""

STALL, SAFE, DURABLE = "stall of torch.save", "until it survives the node", "until durable"
LOAD = "torch.load on a new node"
KILLED, SILENT = "from a kill to the end of the load", "the same if the node is silent"
SMALL_STALL, SMALL_DURABLE = "small files: stall", "small files: until durable"
MOUNTING = "start of a mount"
MEASURES = STALL, SAFE, DURABLE, LOAD, KILLED, SILENT, MOUNTING, SMALL_STALL, SMALL_DURABLE
RIVALS = "JuiceFS", "rclone", "s3fs"
