"""The names of the rows and columns. All figures are seconds."""

BARE, OURS = SIDES = "without ckptfs", "with ckptfs"

ROWS = (
    STALL := "training waits for `dcp.save`",
    ASYNC_STALL := "training waits for `dcp.async_save`",
    TRAINER_STALL := "training waits for the Trainer's save",
    DURABLE := "until a `dcp.save` is in the store",
    LOAD := "`dcp.load` on new nodes",
    S3_LOAD := "`dcp.load` on new nodes, from S3",
    TRAINER_LOAD := "the Trainer's load on new nodes",
    WARM_LOAD := "`dcp.load` after one node is replaced",
    LOST := "frequent saves: training lost with a node",
    AGE := "frequent saves: age of the newest in the store",
    START := "start on new nodes",
    WARM_START := "start after one node is replaced",
    END := "end, once the last save is in the store",
    FAILED_END := "end after a lost node, with nothing to upload",
)
