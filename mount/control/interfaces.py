"""The interfaces of handlers. mount.protocol.requests describes each command."""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from typing import Any, NamedTuple, Protocol, TypeVar

from fs.types import Attr
from mount.control.job import Job
from mount.protocol.answers import (
    AcceptAnswer,
    Answer,
    AsideAnswer,
    BringBackAnswer,
    CheckpointsAnswer,
    DrainAnswer,
    EvictAnswer,
    FileReport,
    FsyncAnswer,
    LookAnswer,
    LsAnswer,
    NodesAnswer,
    PeekAnswer,
    PersistAnswer,
    PolicyAnswer,
    ProcessedFiles,
    RestoreAnswer,
    RetainedAnswer,
    RulesAnswer,
    StatesAnswer,
    StatusAnswer,
    UnsavedAnswer,
    WaitAnswer,
    WhatifAnswer,
)
from mount.protocol.errors import Unsupported
from mount.protocol.requests import (
    AcceptRequest,
    AccessRequest,
    AnswerT,
    AsideRequest,
    BringBackRequest,
    CheckpointsRequest,
    DrainRequest,
    EvictRequest,
    FsyncRequest,
    LookRequest,
    LsRequest,
    NodesRequest,
    PeekRequest,
    PersistRequest,
    PolicyRequest,
    PrefetchRequest,
    RecoveredRequest,
    Request,
    RestoreRequest,
    RetainedRequest,
    RulesRequest,
    ScrubRequest,
    StatesRequest,
    StatusRequest,
    TopRequest,
    UndoRequest,
    UnsavedRequest,
    UploadsRequest,
    VerifyRequest,
    WaitRequest,
    WhatifRequest,
)

NO_STORE = "this mount has no object store; remount with --durable URL"
NO_CLUSTER = "this mount is not part of a cluster; remount with --cluster to join one"

RequestT = TypeVar("RequestT", bound=Request[Answer])
Handler = Callable[[RequestT, Job], Awaitable[AnswerT]]


class CommandHandlers:
    """Handlers of the commands that need an object store or a cluster, and their parts of `status` and `ls`.

    This base class serves a mount that has neither, and refuses them.
    """

    def status(self) -> dict[str, Any] | None:
        """Returns the section "durable" of the status."""
        return None

    async def upload_status(self) -> dict[str, Any] | None:
        """Like `status`, but with the uploads of all nodes of a cluster."""
        return self.status()

    def cluster_status(self) -> dict[str, Any] | None:
        """Returns the section "cluster" of the status."""
        return None

    def warnings(self) -> list[str]:
        """Returns problems that the operator should solve: one line each, with cause and remedy."""
        return []

    async def drain_before_exit(self, timeout_s: float) -> int:
        """Copies or uploads the files that only this node has before the supervisor stops; returns how many remain."""
        return 0

    def copies_of(self, attr: Attr) -> dict[str, Any]:
        """Returns the fields of a file's `FileReport` that say where its copies are."""
        return {}

    async def add_upload_states(self, reports: list[FileReport]) -> None:
        """Adds the upload states that only the publishing node of a cluster knows."""

    async def do_unsaved(self, request: UnsavedRequest, job: Job) -> UnsavedAnswer:
        raise Unsupported(NO_STORE)

    async def do_wait(self, request: WaitRequest, job: Job) -> WaitAnswer:
        raise Unsupported(NO_CLUSTER if request.until == "replicated" else NO_STORE)

    async def do_drain(self, request: DrainRequest, job: Job) -> DrainAnswer:
        raise Unsupported(NO_STORE)

    async def do_persist(self, request: PersistRequest, job: Job) -> PersistAnswer:
        raise Unsupported(NO_STORE)

    async def do_policy(self, request: PolicyRequest, job: Job) -> PolicyAnswer:
        raise Unsupported(NO_STORE)

    async def do_evict(self, request: EvictRequest, job: Job) -> EvictAnswer:
        raise Unsupported(NO_STORE)

    async def do_prefetch(self, request: PrefetchRequest, job: Job) -> ProcessedFiles:
        raise Unsupported(NO_STORE)

    async def do_scrub(self, request: ScrubRequest, job: Job) -> ProcessedFiles:
        raise Unsupported(NO_STORE)

    async def do_verify(self, request: VerifyRequest, job: Job) -> ProcessedFiles:
        raise Unsupported(NO_CLUSTER if request.source == "peers" else NO_STORE)

    async def do_peek(self, request: PeekRequest, job: Job) -> PeekAnswer:
        raise Unsupported(NO_STORE)

    async def do_retained(self, request: RetainedRequest, job: Job) -> RetainedAnswer:
        raise Unsupported(NO_STORE)

    async def do_restore(self, request: RestoreRequest, job: Job) -> RestoreAnswer:
        raise Unsupported(NO_STORE)

    async def do_nodes(self, request: NodesRequest, job: Job) -> NodesAnswer:
        raise Unsupported(NO_CLUSTER)

    async def do_whatif(self, request: WhatifRequest, job: Job) -> WhatifAnswer:
        raise Unsupported(NO_CLUSTER)

    async def do_rules(self, request: RulesRequest, job: Job) -> RulesAnswer:
        raise Unsupported(NO_CLUSTER)


class QueryHandlers(Protocol):
    """Handlers that describe any mount."""

    async def do_status(self, request: StatusRequest, job: Job) -> StatusAnswer: ...
    async def do_top(self, request: TopRequest, job: Job) -> StatusAnswer: ...
    async def do_ls(self, request: LsRequest, job: Job) -> LsAnswer: ...


class AccessHandlers(Protocol):
    """The handler of the access log."""

    async def do_access(self, request: AccessRequest, job: Job) -> Answer: ...


class AsideHandlers(Protocol):
    """The handler of the worker's part of a rollback."""

    async def do_aside(self, request: AsideRequest, job: Job) -> AsideAnswer: ...


class KeeperHandlers(Protocol):
    """Handlers that concern the last safe checkpoint. `around_NAME` adds the keeper's part to the handler *run*."""

    def status(self) -> dict[str, Any]: ...
    def warnings(self) -> list[str]: ...
    async def do_checkpoints(self, request: CheckpointsRequest, job: Job) -> CheckpointsAnswer: ...
    async def do_bring_back(
        self, request: BringBackRequest | UndoRequest, job: Job
    ) -> BringBackAnswer: ...
    async def around_wait(
        self, run: Handler[WaitRequest, WaitAnswer], request: WaitRequest, job: Job
    ) -> WaitAnswer: ...
    async def around_drain(
        self, run: Handler[DrainRequest, DrainAnswer], request: DrainRequest, job: Job
    ) -> DrainAnswer: ...


class AllHandlers(NamedTuple):
    """The handlers behind a control socket."""

    queries: QueryHandlers
    files: CommandHandlers
    keeping: KeeperHandlers
    access_log: AccessHandlers
    aside: AsideHandlers


class PublisherSide(Protocol):
    """Handlers that run on the publishing node, for all nodes of a cluster."""

    @property
    def uploads(self) -> CommandHandlers:
        """The handlers of a single mount, for the commands that need nothing more in a cluster."""

    async def publish_wait(self, request: WaitRequest, job: Job) -> WaitAnswer: ...
    async def publish_persist(self, request: PersistRequest, job: Job) -> PersistAnswer: ...
    async def publish_restore(self, request: RestoreRequest, job: Job) -> RestoreAnswer: ...
    async def publish_uploads(self, request: UploadsRequest, job: Job) -> StatusAnswer: ...
    async def publish_states(self, request: StatesRequest, job: Job) -> StatesAnswer: ...
    async def publish_fsync(self, request: FsyncRequest, job: Job) -> FsyncAnswer: ...


class KeeperSide(Protocol):
    """Handlers that run on the node with the keeper. None: ask again."""

    async def accept(self, request: AcceptRequest) -> AcceptAnswer: ...
    async def recovered(self, request: RecoveredRequest) -> Answer | None: ...
    async def look(self, request: LookRequest) -> LookAnswer: ...
    async def whole_saves(self, request: CheckpointsRequest) -> CheckpointsAnswer: ...
    async def undo(self, request: UndoRequest) -> BringBackAnswer: ...
    async def bring_back(self, request: BringBackRequest) -> BringBackAnswer: ...
