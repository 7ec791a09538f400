"""mount.fuse.ckptfs: lets mount(8) and /etc/fstab start `ckptfs mount`.

An option such as "s3_region=R" becomes an option of that command, "--s3-region R".

Invariant: each option takes effect, or a message names it.
"""

import getopt
import re
import sys

import click

from fs.errors import CkptfsError
from mount.cli.main import main as ckptfs
from mount.cli.mount import mount
from mount.config.settings import LEVELS, ConfigError, Settings
from mount.config.spellings import BOOLEANS
from mount.system.exit_status import EXIT_FAILED

_USAGE = "usage: mount.fuse.ckptfs SOURCE MOUNTPOINT [-fnrsvw] [-o OPTIONS]"
# options that mount(8) itself applies, and properties that every ckptfs mount has
_SATISFIED = frozenset(
    (
        "auto noauto user nouser users defaults nodev nosuid async noatime nodiratime _netdev nofail "
        "allow_other default_permissions comment"
    ).split()
)
# refused without failing the mount, so that a machine with such a line still boots
_DECLINED = {"suid": "nosuid", "dev": "nodev", "atime": "noatime", "relatime": "noatime"}
_ALIASES = {"ro": "read_only", "rw": "read_only=no", "exec": "noexec=no"}
_SHORT = {"-f": "dry_run", "-r": "ro", "-w": "rw"}
_REMEDIES = {
    "remount": "use `ckptfs config reload`, or unmount and mount again",
    "sync": "use a rule with fsync",
    **dict.fromkeys(("umask", "dmask", "fmask"), "mode= sets the mode of the root directory"),
    **dict.fromkeys(Settings.__struct_fields__, "set it in a file, and pass config=FILE"),
}


def translate(arguments: list[str]) -> list[str]:
    """Translates arguments of mount(8) to those of `ckptfs`. Raises CkptfsError."""
    try:
        switches, positional = getopt.gnu_getopt(arguments, "fnrsvwo:t:")
    except getopt.GetoptError as error:
        raise CkptfsError(f"{error}; {_USAGE}") from None
    if len(positional) != 2:
        raise CkptfsError(_USAGE)
    source, mountpoint = positional
    text = ",".join(value if name == "-o" else _SHORT.get(name, "") for name, value in switches)
    options = _parse_options(text)
    if "://" in source or source.startswith(("/", "~")):
        options.setdefault("durable", source)
    elif source not in ("ckptfs", "none"):
        options.setdefault("name", source.removeprefix("ckptfs:"))
    if options.get("uid") or options.get("gid"):
        if "owner" in options:
            raise ConfigError("owner= contradicts uid= and gid=: choose one")
        options["owner"] = ":".join(options.pop(key, "") or "" for key in ("uid", "gid")).rstrip(
            ":"
        )
    is_sloppy = ("-s", "") in switches
    flags = (_flags_of(key, value, is_sloppy=is_sloppy) for key, value in options.items())
    return ["mount", mountpoint, *(word for words in flags for word in words)]


def _parse_options(text: str) -> dict[str, str | None]:
    """Splits options at commas, except inside of quotes, of etcd's endpoints and of a domain. The last one wins."""
    if text.count('"') % 2:
        raise ConfigError(f"options {text!r}: a quote is not closed")
    options: dict[str, str | None] = {}
    previous = ""
    for quoted in re.findall(r'(?:"[^"]*"|[^,"])+', text):
        option = quoted.replace('"', "").strip()
        name, equals, value = _ALIASES.get(option, option).partition("=")
        key = name.lower().replace("-", "_")
        if not option or key in _SATISFIED or key.startswith("x_"):
            key = ""
        elif previous == "cluster" and not equals and re.search(r"[\d.:/]", option):
            key = "cluster"
            options[key] = f"{options[key]},{option}"
        elif equals and key in ("domain", *LEVELS):
            pairs = (options.get("domain"), value if key == "domain" else option)
            options["domain"] = ",".join(filter(None, pairs))
        else:
            options[key] = value if equals else None
        previous = key
    return options


def _flags_of(key: str, value: str | None, *, is_sloppy: bool) -> list[str]:
    flag = f"--{key.replace('_', '-')}"
    option = next((each for each in mount.params if flag in each.opts + each.secondary_opts), None)
    if not isinstance(option, click.Option):
        remedy = _REMEDIES.get(
            key, "see `ckptfs mount --help`; write further endpoints as HOST:PORT"
        )
        if key in _DECLINED:
            remedy = f"ckptfs always behaves as with {_DECLINED[key]}"
        elif not is_sloppy:
            raise ConfigError(f"option {key!r} is not supported: {remedy}")
        _say(f"option {key!r} is not applied: {remedy}")
        return []
    if not option.is_flag:
        if value is None:
            raise ConfigError(f"option {key!r} needs a value: write {key}=VALUE")
        return [flag, value]
    is_set = True if value is None else BOOLEANS.get(value.lower())
    if is_set is None:
        raise ConfigError(f"option {key}={value!r}: must be true or false")
    return (
        [flag]
        if is_set
        else [other for other in option.opts + option.secondary_opts if other != flag]
    )


def _say(text: str) -> None:
    print(f"mount.fuse.ckptfs: {text}", file=sys.stderr)


def main() -> None:
    """Runs the command `mount.fuse.ckptfs`."""
    try:
        sys.argv[1:] = translate(sys.argv[1:])
    except CkptfsError as error:
        _say(str(error))
        sys.exit(getattr(error, "exit_status", EXIT_FAILED))
    ckptfs()
