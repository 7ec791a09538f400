"""Checks whether a new daemon can continue a mount that `ckptfs csi` has kept.

Invariant: nothing here touches the mountpoint, because no process answers its requests.
"""

import msgspec

from fs.errors import CkptfsError
from mount.config import active
from mount.config.loader import LoadedSettings
from mount.config.spellings import normalise
from mount.system.run_dir import RunDir
from mount.upgrade.takeover import require_same_formats

NEW_MOUNT = "a new mount starts when the daemon is replaced while no pod on this node uses ckptfs"


def continued_settings(
    run: RunDir, loaded: LoadedSettings, *, has_own_etcd: bool
) -> tuple[LoadedSettings, list[str]]:
    """Returns the settings for the kept mount, and the changed keys that keep their values until a new mount.

    Refusing such a change would stop the jobs on this node. Raises CkptfsError if the formats differ.
    *has_own_etcd*: the nodes of the cluster run it (mount.forming).
    """
    before = active.read(run).settings
    try:
        require_same_formats(run.path, in_cluster=bool(before.cluster))
    except CkptfsError as error:
        raise CkptfsError(f"{run.mountpoint()}: cannot continue: {error}; {NEW_MOUNT}") from error
    follows = ["size", "name"]  # the arena is resized in place
    if has_own_etcd and before.tls == loaded.settings.tls:
        follows.append("cluster")  # its members change
    fixed = {
        key: getattr(before, key)
        for key, can_reload in active.reloadable().items()
        if not can_reload and key not in follows
        if normalise(key, getattr(before, key)) != getattr(loaded.settings, key)
    }
    settings = msgspec.structs.replace(loaded.settings, **fixed)
    return loaded._replace(settings=settings), list(fixed)
