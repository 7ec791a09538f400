"""The `ckptfs` command; imports a subcommand only when it is used.

Invariants:
- A failure is one line on stderr (wrapped on a terminal) and a documented exit status, never a traceback. With --json
  it is also {"error", "exit_status"} on stdout.
- Each command imports only the modules that it needs, because scripts call commands often.
"""

import contextlib
import importlib
import os
import signal
import sys

import click

from fs.errors import CkptfsError, CodedError
from mount import VERSION
from mount.console.output import CommandGroup, plain_text, print_json, say_error
from mount.system.exit_status import EXIT_FAILED, EXIT_INTERRUPTED, EXIT_USAGE
from mount.system.isolated import explain_missing

# the commands of each module; their functions have the same names, with "_" for "-"
MODULES = {
    "mount.bench.command": ("bench",),
    "mount.cli.cluster": ("nodes", "certs", "whatif", "drain", "token", "recover-quorum"),
    "mount.cli.completion": ("completion",),
    "mount.cli.config": ("config", "policy"),
    "mount.doctor.command": ("doctor",),
    "mount.gateway.command": ("gateway",),
    "mount.csi.command": ("csi",),
    "mount.cli.files": ("wait", "persist", "evict", "prefetch", "verify", "scrub", "unsaved"),
    "mount.cli.checkpoints.latest": ("latest",),
    "mount.cli.mount": ("mount", "restart", "umount", "install-helper"),
    "mount.cli.checkpoints.ls": ("ls",),
    "mount.cli.checkpoints.restore": ("restore",),
    "mount.cli.checkpoints.rollback": ("rollback",),
    "mount.run.command": ("run",),
    "mount.cli.logs": ("logs",),
    "mount.cli.report.command": ("report",),
    "mount.cli.status": ("status",),
    "mount.cli.monitor": ("top", "access-log"),
}
_MODULE_OF = {name: module for module, names in MODULES.items() for name in names}
# the sections of --help and of docs/commands.md
TASKS = {
    "Mount and unmount": ("mount", "umount", "restart", "run"),
    "See what is going on": ("status", "report", "top", "ls", "unsaved", "logs", "access-log"),
    "Make checkpoints safe": ("wait", "persist", "policy", "verify", "scrub"),
    "Resume a job": ("latest", "rollback", "restore"),
    "Manage memory": ("prefetch", "evict"),
    "Run a cluster": ("token", "nodes", "whatif", "drain", "recover-quorum", "certs", "csi"),
    "Set up a machine": ("doctor", "config", "bench", "install-helper", "completion", "gateway"),
}


class Commands(CommandGroup):
    """The top-level command group; imports a command on first use."""

    def list_commands(self, ctx: click.Context) -> list[str]:
        return sorted(_MODULE_OF)

    def get_command(self, ctx: click.Context, cmd_name: str) -> click.Command | None:
        if cmd_name not in _MODULE_OF:
            if ctx.resilient_parsing:  # the shell is completing a word
                return None
            raise click.NoSuchCommand(cmd_name, possibilities=_MODULE_OF, ctx=ctx)
        module = importlib.import_module(_MODULE_OF[cmd_name])
        command = getattr(module, cmd_name.replace("-", "_"))
        assert isinstance(command, click.Command)
        if signal.getsignal(signal.SIGINT) == signal.SIG_DFL:
            signal.signal(signal.SIGINT, signal.default_int_handler)  # lets the command clean up
        return command

    def format_commands(self, ctx: click.Context, formatter: click.HelpFormatter) -> None:
        width = max(map(len, _MODULE_OF))
        for task, names in TASKS.items():
            rows = [
                (name.ljust(width), command.get_short_help_str())
                for name in names
                if (command := self.get_command(ctx, name))
            ]
            with formatter.section(task):
                formatter.write_dl(rows)


@click.group(cls=Commands, context_settings={"help_option_names": ["-h", "--help"]})
@click.version_option(VERSION, message="ckptfs %(version)s")
def cli() -> None:
    """A filesystem in RAM for training checkpoints.

    A save returns as soon as it is in RAM. ckptfs then copies it to another node, and uploads it to the store: an S3
    bucket, or a shared directory. There are two ways to use it.

    \b
    Mount /ckpt, with the same command on every node:
      ckptfs mount /ckpt --durable s3://my-bucket/team --cluster auto

    \b
    Or, without root, cover the output directory of one job:
      srun ckptfs run --over DIR -- python train.py DIR

    `ckptfs COMMAND --help` has an example of each command.

    Exit status: 0 success, 1 failed, 2 wrong usage or configuration, 3 no such mount, 4 busy, 5 timed out, 6 some files
    are not durable, 7 cannot tell, 130 interrupted.
    """


def run(command: click.Command, arguments: list[str]) -> int:
    """Runs a command, reports its failure in one line, and returns the exit status."""
    details = {}
    try:
        result = command.main(args=arguments, prog_name="ckptfs", standalone_mode=False)
        return result if isinstance(result, int) else 0
    except click.exceptions.Exit as done:
        return done.exit_code
    except click.Abort:
        text, status = "interrupted", EXIT_INTERRUPTED
    except click.exceptions.NoArgsIsHelpError as error:
        error.show()  # the full help
        return EXIT_USAGE
    except click.UsageError as error:
        about = "ckptfs" if error.ctx is None else error.ctx.command_path
        text, status = f"{error.format_message().rstrip('.')}; see `{about} --help`", EXIT_USAGE
    except click.ClickException as error:
        text, status = error.format_message(), EXIT_FAILED
    except CkptfsError as error:
        text, status = str(error), int(getattr(error, "exit_status", EXIT_FAILED))
        if isinstance(error, CodedError) and error.code:
            details["code"] = error.code
    except OSError as error:
        path = f"{error.filename}: " if error.filename else ""
        text, status = f"{path}{error.strerror or error}", EXIT_FAILED
    except ModuleNotFoundError as error:
        text, status = explain_missing(error), EXIT_FAILED
    except Exception as error:
        if os.environ.get("CKPTFS_DEBUG"):
            raise
        advice = "set CKPTFS_DEBUG=1 to see the traceback, and please report it"
        text, status = f"bug in ckptfs: {type(error).__name__}: {error}; {advice}", EXIT_FAILED
        if isinstance(error, ImportError):
            text = f"a library does not load: {error}; reinstall it, or use the archive of ckptfs"
    text = plain_text(" ".join(text.split("\n")))
    say_error(text)
    if "--json" in arguments:
        with contextlib.suppress(OSError):  # the command may have failed because the disk is full
            print_json({"error": text, "exit_status": status, **details}, indent=None)
    return status


def main() -> None:
    """Entry point of `ckptfs`."""
    for name in ("stdout", "stderr"):
        if getattr(sys, name) is None:  # closed by the caller: `ckptfs ... >&-`
            setattr(sys, name, os.fdopen(os.open(os.devnull, os.O_WRONLY), "w"))
        getattr(sys, name).reconfigure(errors="backslashreplace")  # a terminal without Unicode
    # never run programs such as etcd from the current directory
    found_in = [path for path in os.environ.get("PATH", "").split(":") if path.startswith("/")]
    os.environ["PATH"] = ":".join(found_in) or os.defpath
    status = run(cli, sys.argv[1:])
    signal.signal(signal.SIGINT, signal.SIG_IGN)  # no traceback while Python exits
    sys.exit(status)


if __name__ == "__main__":
    main()
