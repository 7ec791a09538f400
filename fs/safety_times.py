"""The times that decide who may write, and who counts as dead. Times that only cost speed stand beside their loops.

Invariant: other releases judge our signs of life by these values, and we judge theirs. So no period may grow, and no
limit may shrink. tests/fs/test_safety_times.py checks that, and the relations that the formulas do not show.
"""

# What is assumed of the site
CLOCK_SKEW_S = 30.0  # the clocks of two machines usually differ by less; no takeover relies on it
NFS_DELAY_S = 60.0  # NFS can show a new name this late

# A node's lease in etcd. The user can change it with `lease_s`; of the times below, only `term_of` follows.
LEASE_S = 10.0
RENEWALS_PER_LEASE = 4
VALID_SHARE = 1 - 1 / RENEWALS_PER_LEASE  # a node stops relying on it one renewal before its end
DEAD_AFTER_S = LEASE_S  # for probes without an answer: they are as patient as the lease

# The periods of the signs of life in a store
RENEW_S = 30.0  # a mount renews its claim; in S3, each renewal is a paid request
JOB_RENEW_S = 10.0  # a job does so more often, because its successor waits on allocated nodes
BEAT_S = 5.0  # a job touches the note of its start, and that of its report
ROLL_CALL_S = 10.0  # a node that other nodes cannot reach posts a note

# For how long an owner relies on its claim
VALID_S = 3 * RENEW_S  # after a renewal, so a short outage of the store stops no upload
FENCE_S = 1.0  # after a job has last read it: a job can lose its claim before VALID_S

# How others watch the signs
LOOK_S = 2.0  # they look at least this often
GAP_S = BEAT_S + LOOK_S  # a longer time between two looks is a pause of the store, or their own
ROLL_CALL_GAP_S = ROLL_CALL_S / 2  # the same between the nodes of a job
FRESH_S = 2 * BEAT_S  # a beat shows for this long that a start lives, so the next may be late
MARK_S = FRESH_S + LOOK_S  # they see two beats in this time
WATCH_S = JOB_RENEW_S + LOOK_S  # and a job's renewal in this one, whatever the clocks say

# When a silence is too long (fs.storage.liveness). If its elected node dies, a cluster renews one lease later.
OVERDUE_S = 2 * JOB_RENEW_S + LEASE_S  # a job has missed two renewals
SILENT_S = RENEW_S + LEASE_S  # any owner has missed one
EXPIRED_S = VALID_S + CLOCK_SKEW_S  # any owner has stopped writing, if its clock is right
TERM_S = VALID_S + WATCH_S  # the same without a clock, for a node that has watched for so long
CLAIM_S = EXPIRED_S + 5 * LOOK_S  # a start waits for the expiry, and then gives up
HEALING_S = CLAIM_S + 2 * LEASE_S  # a cluster that can heal has done so by then
ELASTIC_VANISHED_S = 3 * ROLL_CALL_S  # a node's notes stay out; torchrun itself gives it up sooner
VANISHED_S = ELASTIC_VANISHED_S + NFS_DELAY_S  # the same in other jobs, which can wait for NFS
RETURN_S = 86_400.0  # a silent job may be suspended overnight, so its unfinished files stay


def term_of(lease_s: float) -> float:
    """Returns TERM_S for a cluster with this lease."""
    # A dead node is noticed when its lease ends, which an election in etcd can double. A renewal follows.
    return max(TERM_S, 2 * lease_s + 2 * LOOK_S + RENEW_S + WATCH_S)
