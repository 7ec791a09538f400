"""Keeps systemd-logind from deleting the files of a mount when their owner logs out (RemoveIPC in logind.conf(5)).

It deletes all files of a user below /dev/shm, at any depth, when the last login on the machine ends. A batch job is no
login, but ssh to its node is. Root, system users and lingering users are exempt, and by default users may let
themselves linger.
"""

import contextlib
import os
import pwd
import re
from collections.abc import Callable
from pathlib import Path

from fs import presence
from mount.system import namespaces

SHARED_MEMORY = Path("/dev/shm")
MAX_SYSTEM_UID = 999
CAUSE = "systemd-logind deletes your files in /dev/shm when your last login on this machine ends (RemoveIPC)"
REMEDY = "run `loginctl enable-linger` on each node, or set CKPTFS_RUN_DIR to a directory on another tmpfs"
ADMIN_REMEDY = (
    "ask the administrator for `loginctl enable-linger` or RemoveIPC=no on each node, or set CKPTFS_RUN_DIR to a "
    "directory on another tmpfs"
)
LINGER_S = 30.0  # D-Bus gives up after 25 s
HIDDEN = (
    "in this container, ckptfs cannot check whether systemd-logind deletes your files in /dev/shm at a logout "
    "(RemoveIPC)"
)
CONTAINER_REMEDY = (
    "run `loginctl enable-linger` on each node outside of the container, and log out of it; or set CKPTFS_RUN_DIR to a "
    "tmpfs that has another path in the container"
)
HIDDEN_REMEDY = "run `ckptfs doctor` on the node outside of the container"
_DIRECTORIES = ("usr/lib", "usr/local/lib", "run", "etc")  # a later one overrides an earlier one
_FALSE = ("0", "no", "n", "false", "f", "off")


def may_delete(path: Path, uid: int) -> bool:
    """Returns whether RemoveIPC applies to a run directory of this user, on machines where it is on."""
    return uid > MAX_SYSTEM_UID and path.is_relative_to(SHARED_MEMORY)


def deletes_at_logout(path: Path, uid: int, root: Path = Path("/")) -> bool:
    """Returns whether a logout deletes a run directory of this user. *root*: of the machine's files."""
    try:
        if not may_delete(path, uid) or not presence.is_dir(
            root / "run/systemd/system"
        ):  # sd_booted(3)
            return False
        with contextlib.suppress(KeyError):
            if presence.exists(root / "var/lib/systemd/linger" / pwd.getpwuid(uid).pw_name):
                return False
        return _is_enabled(root) and _sees_logins(root)
    except OSError:
        return False


def prevent_deletion(path: Path, uid: int, tell: Callable[[str], None]) -> str:
    """Lets the user linger if a logout would delete a run directory. Returns the cause and the remedy if that fails."""
    if is_hidden(path, uid) and may_have_logouts(uid):
        return f"{HIDDEN}; {CONTAINER_REMEDY}"
    if not deletes_at_logout(path, uid):
        return ""
    import subprocess  # slow to import

    # without a number, logind takes the user of the caller's login, and a job has none
    command = ["loginctl", "--no-ask-password", "enable-linger", str(uid)]
    try:
        subprocess.run(
            command, stdin=subprocess.DEVNULL, capture_output=True, timeout=LINGER_S, check=True
        )
    except (OSError, subprocess.SubprocessError) as error:
        why = os.fsdecode(getattr(error, "stderr", None) or b"").strip() or error
        return f"{CAUSE}, and ckptfs cannot enable lingering ({why}); {ADMIN_REMEDY}"
    tell(f"enabled lingering for you on {os.uname().nodename}, because otherwise {CAUSE}")
    return ""


def is_hidden(path: Path, uid: int, root: Path = Path("/")) -> bool:
    """Returns whether a container hides the answer of `deletes_at_logout`. Call it outside of a job's namespaces.

    Enroot and Apptainer share the host's /dev/shm, but not its /run. Docker and Kubernetes share neither.
    """
    if not may_delete(path, uid) or os.path.isdir(root / "run/systemd/system"):
        return False
    has_systemd = _read(root / "proc/1/comm") == "systemd\n"
    return has_systemd or namespaces.has_one_user() or os.path.isdir(root / ".singularity.d")


def sees_host(root: Path = Path("/")) -> bool:
    """Returns whether /proc has the processes of a host with systemd. With hidepid, it has only the user's own."""
    return _read(root / "proc/1/comm") in ("systemd\n", "")


def may_have_logouts(uid: int, root: Path = Path("/")) -> bool:
    """Returns whether the host's processes show no protection from a logout. A container shares /proc."""
    if not sees_host(root):
        return False
    groups = "".join(_read(path / "cgroup") for path in root.glob("proc/[0-9]*"))
    has_logind = "systemd-logind.service" in groups or not _read(root / "proc/1/comm")
    # without a login, only lingering keeps a user's manager alive
    return has_logind and (
        f"user@{uid}.service" not in groups or f"user-{uid}.slice/session-" in groups
    )


def _is_enabled(root: Path) -> bool:
    folders = [root / directory / "systemd" for directory in _DIRECTORIES]
    mains = [_read(path) for folder in folders if presence.exists(path := folder / "logind.conf")]
    drop_ins = {
        path.name: path for folder in folders for path in folder.glob("logind.conf.d/*.conf")
    }
    texts = [*mains[-1:], *(_read(drop_ins[name]) for name in sorted(drop_ins))]
    # the main file shows the default of its distribution as a comment
    values = ["yes", *re.findall(r"(?m)^#RemoveIPC=(\w+)", "\n".join(mains))[:1]]
    values += re.findall(r"(?m)^[ \t]*RemoveIPC[ \t]*=[ \t]*(\w+)", "\n".join(texts))
    return values[-1].lower() not in _FALSE


def _sees_logins(root: Path) -> bool:
    """Many sites mask logind on their compute nodes, or take pam_systemd out of their logins."""
    units = (root / top / "systemd/system/systemd-logind.service" for top in ("etc", "run"))
    if os.devnull in map(os.path.realpath, units):
        return False
    stacks = [*root.glob("etc/pam.d/*"), *root.glob("usr/lib/pam.d/*")]
    texts = [_read(path) for path in stacks if not path.name.startswith(("systemd-", "runuser"))]
    return not any(texts) or bool(re.search(r"(?m)^[^#\n]*pam_systemd\.so", "\n".join(texts)))


def _read(path: Path) -> str:
    try:
        return path.read_text(errors="replace")
    except OSError:
        return ""
