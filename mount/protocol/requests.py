"""The request of each command. Its tag is the name of the command, and its type argument the type of its answer.

A *path* is relative to the mount. A worker ignores fields that its release does not know.
"""

from typing import Annotated, Any, Literal, cast, get_args

import msgspec

from fs.types import InodeNumber
from mount.protocol import answers

Tier = Literal["durable", "replicated"]
DrillSource = Literal["", "durable", "peers"]


class Request[AnswerT: answers.Answer](msgspec.Struct, tag_field="command", omit_defaults=True):
    """A command with its arguments."""

    @classmethod
    def command(cls) -> str:
        """Returns the name of the command."""
        return str(cls.__struct_config__.tag)

    @classmethod
    def answer_type(cls) -> type[AnswerT]:
        """Returns the class of the answer."""
        return cast("type[AnswerT]", get_args(vars(cls)["__orig_bases__"][0])[0])


class PathRequest[AnswerT: answers.Answer](Request[AnswerT]):
    """A command about the files at or below a path."""

    path: bytes = b""


class StatusRequest(Request[answers.StatusAnswer], tag="status"):
    """Asks for the status of the mount. With *run*, a path, it has no warnings about files elsewhere.

    *confirms*: first do what a `ConfirmRequest` does.
    """

    run: bytes = b""
    confirms: bool = False


class ConfirmRequest(PathRequest[answers.ConfirmAnswer], tag="confirm"):
    """Asks the store whether it still has the newest checkpoints. Missing objects are uploaded again if possible."""


class TopRequest(Request[answers.StatusAnswer], tag="top"):
    """Asks for the status, and the files being saved."""


class AccessRequest(Request[answers.Answer], tag="access"):
    """Follows the access log. *timeout_s*: None for no limit."""

    timeout_s: float | None = None


class LsRequest(PathRequest[answers.LsAnswer], tag="ls"):
    """Lists a page of a directory, or one file.

    *is_brief*: many files of an existing bucket may have only the sizes and times that its listing shows.
    """

    after_cookie: int = 0
    is_brief: bool = False


class UnsavedRequest(PathRequest[answers.UnsavedAnswer], tag="unsaved"):
    """Lists a page of the changes that are not durable. *name*: only those of this entry, which need not exist."""

    after_cookie: int = 0
    name: bytes = b""


class WaitRequest(PathRequest[answers.WaitAnswer], tag="wait"):
    """Waits until files are durable or replicated. *timeout_s*: None for no limit.

    *confirmed*: in an earlier request of this wait, the store has confirmed all objects up to this key.
    """

    timeout_s: float | None = None
    until: Tier = "durable"
    confirmed: str = ""


class DrainRequest(Request[answers.DrainAnswer], tag="drain"):
    """Copies or uploads the files that only this node has.

    *timeout_s*: None for the mount's setting. *confirm*: also ask the object store whether it has its objects.
    """

    timeout_s: float | None = None
    confirm: bool = False


class ColdStartRequest(Request[answers.Answer], tag="cold_start"):
    """Prefetches for the node at *position* among the *nodes* of a job. *names*: those in its command."""

    position: Annotated[int, msgspec.Meta(ge=0)] = 0
    nodes: Annotated[int, msgspec.Meta(ge=1)] = 1
    names: list[str] = []


class JobEndRequest(Request[answers.DrainAnswer], tag="job_end"):
    """A step of `ckptfs run` after its command.

    hurry: rules delay no upload until this node has left. list_unreplicated: its closed files that lack replicas.
    give_up_silent: the job no longer waits for the nodes that are silent now, for example because it has failed.
    list_conflicts: the databases that lack commits after this node's uploads ("conflict"), or are only "shared".
    """

    task: Literal["hurry", "list_conflicts", "list_unreplicated", "give_up_silent"]


class PersistRequest(PathRequest[answers.PersistAnswer], tag="persist"):
    """Uploads files, whatever the rules say. *spares_saves*: not if that could tear a stored save."""

    spares_saves: bool = False


class PolicyRequest(PathRequest[answers.PolicyAnswer], tag="policy"):
    """Explains the rules for a path, which need not exist."""


class EvictRequest(PathRequest[answers.EvictAnswer], tag="evict"):
    """Frees the memory of files."""

    recursive: bool = False


class PrefetchRequest(PathRequest[answers.ProcessedFiles], tag="prefetch"):
    """Downloads files into memory."""


class ScrubRequest(PathRequest[answers.ProcessedFiles], tag="scrub"):
    """Checks and repairs files in memory."""


class VerifyRequest(PathRequest[answers.ProcessedFiles], tag="verify"):
    """Checks all copies of files, or runs a restore drill from *source*."""

    source: DrillSource = ""


class PeekRequest(PathRequest[answers.PeekAnswer], tag="peek"):
    """Reads a range, in bytes, of a file that is not in this node's memory."""

    offset: int = 0
    length: int = 0


class RetainedRequest(PathRequest[answers.RetainedAnswer], tag="retained"):
    """Lists the checkpoints that only the object store has, and the trash."""


class RestoreRequest(PathRequest[answers.RestoreAnswer], tag="restore"):
    """Restores a deleted path, or its missing files, and the missing directories above it.

    *imports*: also objects that another program has added. No rule retains those when their files are deleted.
    *to*: the path of a copy, which it makes instead. *erases*: it takes the path out of the trash instead.
    With either, *imports* is None. An elected node that does not know them refuses that, and restores nothing.
    """

    imports: bool | None = False
    to: bytes = b""
    erases: bool = False


class CheckpointsRequest(PathRequest[answers.CheckpointsAnswer], tag="checkpoints"):
    """Waits for a pending recovery, then asks for facts about checkpoints.

    *timeout_s*: None for the mount's limit. *with_tiers*: also ask which saves are replicated and stored.
    *weights*: the keys of files at or below the path, to ask whether ckptfs can vouch for their saves.
    """

    timeout_s: float | None = None
    with_tiers: bool = False
    weights: list[str] = []


class BringBackRequest(PathRequest[answers.BringBackAnswer], tag="bring_back"):
    """Brings back the last whole save of the series of a path."""

    is_dry_run: bool = False


class UndoRequest(PathRequest[answers.BringBackAnswer], tag="undo"):
    """Undoes the last recovery of the series of a path, or in a directory."""

    is_dry_run: bool = False


class AsideRequest(PathRequest[answers.AsideAnswer], tag="aside"):
    """Creates a directory of the caller for a rollback to this checkpoint."""


class NodesRequest(Request[answers.NodesAnswer], tag="nodes"):
    """Lists the members of the cluster."""


ALL_NODES = "all"  # in place of their names, unless a node has this one


class WhatifRequest(Request[answers.WhatifAnswer], tag="whatif"):
    """Lists the files at or below the path *below* that would be lost without some nodes."""

    nodes: list[str]
    below: bytes = b""


class PreviewRequest(PathRequest[answers.PreviewAnswer], tag="preview"):
    """Asks what a recovery would do after the loss of *nodes*; without any, after a kill and after each likely loss."""

    nodes: list[str] = []


class RulesRequest(Request[answers.RulesAnswer], tag="rules"):
    """Asks for the rules of the cluster. *rules*: new ones that apply from now on; None changes nothing."""

    rules: list[dict[str, Any]] | None = None


# requests of one node to another


class UploadsRequest(Request[answers.StatusAnswer], tag="uploads"):
    """Asks for the uploads of the whole cluster, as in the section "durable" of the status."""


class StatesRequest(Request[answers.StatesAnswer], tag="states"):
    """Asks for the upload states of files."""

    inos: list[InodeNumber]


class FsyncRequest(Request[answers.FsyncAnswer], tag="fsync"):
    """Waits a short time until a file is durable."""

    ino: InodeNumber


class AcceptRequest(PathRequest[answers.AcceptAnswer], tag="accept"):
    """Reports to the keeper that a user has finished saving."""


class LookRequest(PathRequest[answers.LookAnswer], tag="look"):
    """Asks the keeper whether a job finds a whole save in a directory."""


class ImportRequest(Request[answers.ImportAnswer], tag="import"):
    """Asks the publisher for a *name* in an unlisted directory, or with "" for all. *is_deep*: at any depth."""

    directory: InodeNumber
    name: str = ""
    is_deep: bool = False


class CompareRequest(Request[answers.ImportAnswer], tag="compare"):
    """Asks the publisher to compare paths with a covered directory: soon, or at once if a process waits.

    *listed*: a directory. The answer is `timed_out` while only a part of its new names is added; if *is_awaited*, the
    publisher adds more first.
    *unread*: a key, and the mtime of its version, which the job replaces without having read it.
    *updated*: a key to compare before each of its uploads. The last three fields describe it, as in
    fs.storage.directory.updated_files.
    """

    keys: list[str]
    is_awaited: bool = False
    listed: str | None = None
    unread: tuple[str, int] | None = None
    updated: str = ""
    is_certain: bool = False
    base: tuple[int, int] | None = None
    locks: tuple[str, ...] = ()


class FollowRequest(Request[answers.Answer], tag="follow"):
    """Asks the publisher to take over another program's change of an object, which a process is waiting for."""

    key: str


class RecoveredRequest(PathRequest[answers.Answer], tag="recovered"):
    """Asks the keeper to confirm that no recovery is pending.

    *grace_s*, if not 0: series that need none do not count, and their jobs get this long for their next save.
    """

    grace_s: float = 0.0
