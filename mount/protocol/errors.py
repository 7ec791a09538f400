"""The errors of commands. Each has a code, so that a client raises the same class as the worker."""

from fs.errors import CkptfsError


class CommandError(CkptfsError):
    """A command has failed. Its message is for people; programs test the class."""

    code = "failed"


class NoSuchFile(CommandError):
    """The path of the command does not exist."""

    code = "no_such_file"


class Denied(CommandError):
    """The user may not use the command, or not read its path."""

    code = "denied"


class UnknownCommand(CommandError):
    """The worker's release does not have the command."""

    code = "unknown_command"


class InvalidRequest(CommandError):
    """The request cannot be decoded."""

    code = "invalid_request"


class Unsupported(CommandError):
    """This kind of mount cannot run the command."""

    code = "unsupported"


class TooManyCommands(CommandError):
    """The user has reached the limit of running commands."""

    code = "too_many_commands"


class NoElectedNode(CommandError):
    """The command needs the elected node of the cluster, but there is none now, or it does not answer."""

    code = "no_elected_node"


BY_CODE = {error.code: error for error in CommandError.__subclasses__()}
