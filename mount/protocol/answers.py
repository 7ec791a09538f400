"""The final answers to commands, the notices that precede them, and their parts.

A field `status` holds a document that a command prints with --json (docs/commands.md). Its keys depend on the release
of the worker, so it passes through unchanged.
"""

from typing import Any

import msgspec

from fs.checkpoints.records import RecoveryReport
from fs.policy.explain import Explanation
from fs.types import InodeNumber

MAX_LISTED = 20  # files, problems or uploads in an answer


class FileReport(msgspec.Struct):
    """The state and the copies of one file.

    generation: the version of its contents, named like the attribute user.ckptfs.generation
    since_ns: time of its oldest change that is not durable; 0 if there is none
    durable: whether the object store has the current version
    store: "durable", or the state of its upload: "local" (waiting), "uploading", "held", "skipped"; "" without an
        object store, or if that has lost the file and will not get it again
    replicas: number of other live nodes that have all of it in memory; None without a cluster
    disk_bytes: its size on the local disk; *memory_bytes* is then 0
    copies: number of nodes that keep it and answer; a reader's cache is no second one. None without a cluster
    is_output: it goes on beside the saves (fs.posix.outputs)
    """

    name: bytes
    kind: str
    ino: int
    size_bytes: int
    memory_bytes: int
    generation: int
    mtime_ns: int
    links: int
    state: str
    since_ns: int = 0
    digest: str = ""
    durable: bool = False
    store: str = ""
    replicas: int | None = None
    disk_bytes: int = 0
    copies: int | None = None
    is_output: bool = False

    @property
    def local_bytes(self) -> int:
        """Its size on this node."""
        return self.memory_bytes + self.disk_bytes


class UnsavedReport(msgspec.Struct):
    """A file that is not durable, or on too few nodes, and why. State "skipped": a rule excludes it from the upload.

    *is_output*: it is stored while its writers go on. *stored_ns*: the mtime of the version in the store, or 0.
    """

    key: str
    size_bytes: int
    since_ns: int
    state: str
    reason: str
    is_output: bool = False
    stored_ns: int = 0


class RetainedReport(msgspec.Struct):
    """A path that only the object store has. *problem*: why a checkpoint is not complete, or "".

    *at_ns*: its last upload. *deleted_ns*: its deletion; 0 for a checkpoint that is still under its keys.
    """

    keys: list[str]
    files: int
    size_bytes: int
    at_ns: int
    problem: str
    deleted_ns: int = 0


class FileResult(msgspec.Struct):
    """The result of a command for one file. *path*: relative to the mount."""

    path: bytes
    outcome: str
    text: str = ""
    size_bytes: int = 0


class AccessRecord(msgspec.Struct):
    """One operation in the access log. *error*: the name of the errno, or ""."""

    at_ns: int
    operation: str
    path: bytes
    took_s: float
    error: str


class KeptSave(msgspec.Struct):
    """A kept save: the *key* of its largest file, and its time. An empty key stands for no save.

    *is_partial*: it is the last save, and lacks files. The keeper accepts such a save if no recovery undoes it.
    """

    key: str = ""
    saved_ns: int = 0
    is_partial: bool = False


class KeptSaves(msgspec.Struct):
    """The saves of a series that are safe now. *key*: a file of its newest. *save_s*: how long the last ones took.

    *paths*: the first files that the last save has not written, unlike the saves before it.
    *whole_ns*, *uploading_ns*: the times of the last whole save in RAM, and of the one being uploaded; 0 without one.
    """

    key: str
    replicated: KeptSave
    stored: KeptSave
    save_s: list[float]
    paths: list[str] = []
    whole_ns: int = 0
    uploading_ns: int = 0


class DoubtedFile(msgspec.Struct):
    """A file whose save may be broken, although no recovery has undone it."""

    key: str
    reason: str


class DamageReport(msgspec.Struct):
    """A checkpoint in the directory *key* of which the store has only a part. *paths*: its largest present files."""

    key: str
    paths: list[str]
    reason: str
    warning: str


class RunningUpload(msgspec.Struct):
    """The upload of one object."""

    key: str
    sent_bytes: int
    size_bytes: int


# notices


class Notice(msgspec.Struct):
    """A message of a command that is still running. This base class only shows that the worker is alive."""


class FilesProgress(Notice):
    """The progress of a command that processes *files* files with *bytes* bytes."""

    files: int = 0
    bytes: int = 0
    done: int = 0
    done_bytes: int = 0
    failed: int = 0


class StoreProgress(Notice):
    """The progress of the awaited uploads. *troubles*: as in the status. *writing*: a file open for writing, or ""."""

    pending_objects: int = 0
    pending_bytes: int = 0
    written_bytes: int = 0
    uploading: list[RunningUpload] = []
    troubles: list[dict[str, Any]] = []
    writing: str = ""
    sent_bytes: int = 0  # of all running uploads, also those that are not listed


class ReplicaProgress(Notice):
    """The files that other nodes still have to copy. *errors*: of copies between nodes. *left_files*: 0 if unknown."""

    errors: list[str] = []
    left_files: int = 0
    left_bytes: int = 0


class ResultBatch(Notice):
    """Some results of a `PerFileAnswer`, sent early to keep lines short."""

    results: list[FileResult] = []


class AccessBatch(Notice):
    """Lines of the access log. *missed*: the number of operations that were left out."""

    accesses: list[AccessRecord] = []
    missed: int = 0


# answers


class Answer(msgspec.Struct):
    """The last message of a command that has not failed. This base class has no result."""


class StatusAnswer(Answer):
    """The status of a mount, or a section of it."""

    status: dict[str, Any] = {}


class NodesAnswer(StatusAnswer):
    """The members of a cluster. *unsaved*: the first files that are on fewer nodes than configured."""

    unsaved: list[UnsavedReport] = []


class ConfirmAnswer(Answer):
    """The result of a check of the store.

    timed_out: the store or the elected node has not answered
    has_missed: the store has lacked objects, so only the publishing node knows which files are durable
    removals: warnings about files that have gone with their objects, and about objects that have no file
    """

    timed_out: bool = False
    has_missed: bool = False
    damaged: list[DamageReport] = []
    removals: list[str] = []

    def warnings(self) -> list[str]:
        silent = (
            "the store has not confirmed that it still has the files that count as durable, because it or the "
            "elected node does not answer; ask again later"
        )
        return [one.warning for one in self.damaged] + self.removals + [silent] * self.timed_out


class LsAnswer(Answer):
    """A page of a directory. *next_cookie*: `after_cookie` of the request for the next page; 0 if there is none."""

    entries: list[FileReport] = []
    next_cookie: int = 0


class UnsavedAnswer(Answer):
    """A page of the changes that are not durable. *next_cookie*: as in `LsAnswer`."""

    unsaved: list[UnsavedReport] = []
    next_cookie: int = 0


class RemainingFiles(Answer):
    """Counts the files that are not safe, and those that a rule skips. *unsaved* lists the first of both."""

    unsaved: list[UnsavedReport] = []
    unsaved_count: int = 0
    skipped_count: int = 0
    timed_out: bool = False


class WaitAnswer(RemainingFiles):
    """The end of a wait. *progress*: after a timeout on the publishing node, for the node that has asked.

    confirmed: for that node too, see `WaitRequest`
    has_too_many_files: the newest checkpoint of a series cannot become a safe one
    single_files: the files that count as replicated with one copy, because their rule asks for no replica
    """

    progress: StoreProgress | None = None
    confirmed: str = ""
    has_too_many_files: bool = False
    single_files: int = 0


class DrainAnswer(RemainingFiles):
    """The end of a drain. Unlike *skipped_count*, *skipped_files* counts no directories.

    *undeleted*: lines about the deleted files that the store keeps, if no node stays.
    *rescued_files*: how many files a node without etcd has copied into the folder with the URL *rescued_to*.
    """

    skipped_files: int = 0
    skipped_bytes: int = 0
    undeleted: list[str] = []
    rescued_files: int = 0
    rescued_to: str = ""

    def rescue_lines(self) -> list[str]:
        """Returns the warning about the rescued files, if there are any."""
        line = (
            f"etcd does not answer, so files were copied to {self.rescued_to} and not to their own paths: "
            f"{self.rescued_files}; if the cluster does not return, stop its other nodes too, and then move "
            "the whole saves back"
        )
        return [line] if self.rescued_files else []


class PersistAnswer(Answer):
    """The number of changes that were queued for upload."""

    changes: int = 0


class PolicyAnswer(Answer):
    """The effect of the rules on a path."""

    explanation: Explanation


class RulesAnswer(Answer):
    """The rules of a cluster, and the *node* that has set them. *are_own*: they equal this node's settings."""

    rules: list[dict[str, Any]]
    node: str
    changed: bool
    are_own: bool


class PerFileAnswer(Answer):
    """The results for single files. The client adds those of each `ResultBatch`."""

    results: list[FileResult] = []


class EvictAnswer(PerFileAnswer):
    """Counts the files that were evicted, and those that stay in memory."""

    evicted: int = 0
    evicted_bytes: int = 0
    kept: int = 0


class ProcessedFiles(PerFileAnswer):
    """The end of prefetch, scrub or verify. *formats*: the files that a restore drill has read, by format."""

    counts: FilesProgress = msgspec.field(default_factory=FilesProgress)
    formats: dict[str, int] = {}


class PeekAnswer(Answer):
    """Bytes of a file. *timed_out*: no copy can be read."""

    data: bytes = b""
    timed_out: bool = False


class RetainedAnswer(Answer):
    """Checkpoints that only the object store has, and the other paths that were *deleted*."""

    retained: list[RetainedReport] = []
    deleted: list[RetainedReport] = []


class RestoreAnswer(Answer):
    """The number and the size of the restored files. Others are *skipped* for newer ones, or were deleted *earlier*."""

    files: int
    bytes: int
    skipped: int = 0
    earlier: int = 0


class WhatifAnswer(Answer):
    """The number and the size of the files that would be lost, and the first of their paths."""

    files: int
    bytes: int
    paths: list[str]


class JobProcess(msgspec.Struct):
    """A process of a job. *node*: "" on a single mount."""

    pid: int
    name: str
    node: str
    is_running: bool


class FailureOutcome(msgspec.Struct):
    """What the loss of *nodes* would do to the save of the file *key*; without nodes, a kill of its job.

    *is_warning*: a save would stay that may be broken. *path*, *saved_ns*: the save that the job would resume from.
    *paths*: the first entries that would change.
    """

    key: str
    nodes: list[str]
    evidence: str
    reason: str
    is_undone: bool = False
    is_warning: bool = False
    path: str = ""
    saved_ns: int = 0
    paths: list[str] = []


class JobPreview(msgspec.Struct):
    """The first processes of a job, and the first files (*paths*) of its usual save.

    *last_file*: the name that ends a save; "" if none does. *commit*: the setting of its rule.
    """

    processes: list[JobProcess]
    process_count: int
    paths: list[str]
    file_count: int
    last_file: str
    commit: str
    outcomes: list[FailureOutcome]


class PreviewAnswer(Answer):
    """The jobs below a path."""

    jobs: list[JobPreview] = []


class CheckpointsAnswer(Answer):
    """Facts about checkpoints that their names do not show.

    writing: the keys of files that are open for writing
    loaded: those of them that were finished before, and of which no change has been seen
    rotated, rewritten: as in fs.checkpoints.records.KeeperNotes
    rules: `path` and `group` of each rule; empty if none has a group
    commits: the same with `commit`
    whole: the key of one entry of each recent save that is complete, and has all names of its job's habit
    added: the files in these that are no part of them, such as an export that was cut off
    committed, uncommitted: like *whole*, for the saves with and without the file of their `commit`
    lacking_rank: like *whole*, for the saves in which a rank has not begun its file
    kept: one for each series, if the request asks for tiers; only then there are *doubts*
    unproven: those *weights* of the request whose saves may lack files, although nothing shows that
    is_offline: the node cannot use etcd, so it may not know the newest files of other nodes
    is_keeper_silent: *whole*, *added* and *kept* are empty for lack of an answer
    """

    writing: list[str] = []
    loaded: list[str] = []
    rotated: list[str] = []
    rewritten: list[str] = []
    rules: list[tuple[str, str]] = []
    whole: list[str] = []
    added: list[str] = []
    kept: list[KeptSaves] = []
    is_offline: bool = False
    is_keeper_silent: bool = False
    committed: list[str] = []
    uncommitted: list[str] = []
    doubts: list[DoubtedFile] = []
    lacking_rank: list[str] = []
    commits: list[tuple[str, str]] = []
    unproven: list[DoubtedFile] = []


class BringBackAnswer(Answer):
    """The recovery; None if the series has no interrupted save."""

    report: RecoveryReport | None = None


class AsideAnswer(Answer):
    """The key of a new directory for checkpoints that move aside."""

    folder: str


class LookAnswer(Answer):
    """*is_pending*: a recovery may follow, so ask again. *has_recovered*: one has ended."""

    is_pending: bool = False
    has_recovered: bool = False


class AcceptAnswer(Answer):
    """*series*: 1 if the keeper has changed a series, else 0. *has_too_many_files*: as in `WaitAnswer`.

    *undeleted*: as in `DrainAnswer`.
    """

    series: int = 0
    has_too_many_files: bool = False
    undeleted: list[str] = []


class StatesAnswer(Answer):
    """`store` and `since_ns` of a `FileReport`, by inode number.

    *missing*: the files whose objects the store has lost and will not get again, with their versions.
    """

    states: dict[InodeNumber, tuple[str, int]] = {}
    missing: dict[InodeNumber, int] = {}


class ImportAnswer(Answer):
    """*timed_out*: only a part of the names is imported; ask again.

    *is_small*: the publisher follows the whole bucket, so no program has to wait for a listing.
    """

    timed_out: bool = False
    is_small: bool = False


class FsyncAnswer(Answer):
    """*timed_out*: the file is not durable yet; ask again."""

    timed_out: bool = False
