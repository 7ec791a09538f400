"""Examines the RAM that an earlier start has left on this node, and carries it over to the next. Slow to import.

Invariants:
- Each start of a cluster owns the store under an ID of its own. An arena counts only if OWNERS_FILE names the last
  owner. Release 0.5.0 has no such file, and owns the store under the ID of its cluster.
- A node adds the ID of a warm start to that file before its offer, and the store changes hands after all offers. So
  the same arenas count after a kill at any point. A cold start has an ID that no earlier arena has.
- The database of an earlier member of etcd stays in EARLIER_STATE until all nodes have mounted again.
"""

import contextlib
import shutil
import sqlite3

from fs import presence
from fs.errors import CkptfsError
from fs.metadata.database import Index
from fs.metadata.store_identity import arena_id
from mount.forming.etcd.roster import known_members
from mount.forming.state.raft_log import RaftLog
from mount.forming.state.state_dir import StateDir
from mount.run.node.places import state_directory
from mount.run.restart.offers import Ram, RamOffer
from mount.system.run_dir import RunDir
from mount.system.shared_state import EARLIER_STATE, OWNERS_FILE
from mount.system.small_files import replace_text
from replicator.cluster.cluster_state import ClusterState

_DAMAGE = (CkptfsError, OSError, ValueError, sqlite3.Error)


def earlier_state(run: RunDir) -> StateDir:
    return StateDir(run.path / EARLIER_STATE)


def examine(
    run: RunDir, empty: RamOffer, last_id: str, warm_id: str
) -> tuple[RamOffer, dict[str, str]]:
    """Completes the offer of an unmounted node. Also returns the addresses of the nodes that it has last seen."""
    stale = empty._replace(ram=Ram.STALE), dict[str, str]()
    try:
        with contextlib.closing(Index(run.index / "index.sqlite", check=True)) as index:
            cluster, owners = ClusterState(index), run.path / OWNERS_FILE
            if (identity := cluster.identity()) is None:
                return (empty._replace(ram=Ram.LONE), {}) if arena_id(index) == last_id else stale
            ids = owners.read_text().split() if presence.exists(owners) else [identity.cluster_id]
            if last_id not in ids:
                return stale
            addresses = {name: record.address for name, record in cluster.members().items()}
            revision = index.db.execute("SELECT max(as_of) FROM record").fetchone()[0] or 0
        replace_text(owners, f"{last_id} {warm_id}")
        position = retire_state(run)
    except _DAMAGE:
        return stale
    return RamOffer(empty.node, empty.place, Ram.NODE, identity.node, position, revision), addresses


def retire_state(run: RunDir) -> tuple[int, int]:
    """Frees the state directory for new keys. Returns the position of the newest database of a voter."""
    state, earlier = StateDir(state_directory(run)), earlier_state(run)
    if (log := _log_of_voter(state)) is not None:
        log.shrink()
        discard(earlier)
        state.path.rename(earlier.path)
    else:  # it is no member, or was killed before it became one again
        discard(state)
        log = _log_of_voter(earlier)
    return (0, 0) if log is None else log.position


def _log_of_voter(state: StateDir) -> RaftLog | None:
    with contextlib.suppress(*_DAMAGE):
        config = state.config()
        if config.member_id and config.address in known_members(state.tls):
            return RaftLog(state.etcd_data)
    return None


def discard(state: StateDir) -> None:
    """Deletes a state directory, first the file that marks it as complete."""
    (state.path / "node.json").unlink(missing_ok=True)
    shutil.rmtree(state.path, ignore_errors=True)
