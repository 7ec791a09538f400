"""The progress line of a long command.

Invariant: the line fits into 80 columns, and shows no number that is unknown.
"""

import sys
import time
from typing import TYPE_CHECKING

from mount.console.output import (
    count_text,
    duration_text,
    plain_text,
    say_wrapped,
    short,
    size_text,
    trouble_text,
    wrapped,
)
from mount.protocol.answers import FilesProgress, Notice, ReplicaProgress, StoreProgress

if TYPE_CHECKING:
    from rich.progress import Progress

ESTIMATE_PERCENT = 1  # before that, a few small files can give an absurd speed


class ProgressBar:
    """A title, a bar and a text. Shown only if stderr is a terminal."""

    def __init__(self, title: str, *, quiet: bool) -> None:
        self._quiet = quiet
        self._began_s = time.monotonic()
        self._progress: Progress | None = None
        self._pending_bytes = self._stored_bytes = 0
        self._most_bytes = 0
        self._printed: set[str] = set()
        if not quiet and sys.stderr is not None and sys.stderr.isatty():
            from rich import progress
            from rich.console import Console
            from rich.table import Column

            rest = Column(no_wrap=True, ratio=1)
            self._progress = progress.Progress(
                progress.TextColumn("{task.description}"),
                progress.BarColumn(bar_width=10),
                progress.TextColumn("{task.fields[text]}", markup=False, table_column=rest),
                expand=True,
                console=Console(stderr=True),
                transient=True,
                redirect_stdout=False,
            )
            self._task = self._progress.add_task(title, text="", total=None)

    def __enter__(self) -> ProgressBar:
        if self._progress is not None:
            self._progress.start()
        return self

    def __exit__(self, *_: object) -> None:
        if self._progress is not None:
            self._progress.stop()

    @property
    def is_shown(self) -> bool:
        return self._progress is not None

    def show_step(self, text: str) -> None:
        """Shows the elapsed time and a text, for work of an unknown size."""
        elapsed = duration_text(time.monotonic() - self._began_s)
        self.show(f"{elapsed}, {text}" if text else elapsed)

    def show(self, text: str, done_bytes: int = 0, total_bytes: int = 0, detail: str = "") -> None:
        """Shows a text, after the bytes if their total is known. A narrow terminal cuts *detail* off."""
        if self._progress is None:
            return
        if total_bytes:
            self.fill(done_bytes, total_bytes)
            parts = [f"{size_text(done_bytes)} of {size_text(total_bytes)}", text]
            [task] = self._progress.tasks
            if task.speed and task.time_remaining and task.percentage >= ESTIMATE_PERCENT:
                parts += (
                    f"{size_text(int(task.speed))}/s",
                    f"ETA {duration_text(task.time_remaining)}",
                )
            text = ", ".join(filter(None, [*parts, detail]))
        self._progress.update(self._task, text=plain_text(text))

    def fill(self, done_bytes: int, total_bytes: int) -> None:
        """Moves the bar, and leaves its text alone."""
        if self._progress is not None and total_bytes:
            self._progress.update(self._task, completed=done_bytes, total=total_bytes)

    def on_notice(self, notice: Notice) -> None:
        """Shows a progress report of the worker."""
        match notice:
            case FilesProgress() if notice.files:
                files = f"{notice.done} of {count_text(notice.files, 'file')}"
                self.show(files, notice.done_bytes, notice.bytes)
            case StoreProgress():
                self._show_uploads(notice)
            case ReplicaProgress():
                self._show_replicas(notice)

    def _show_replicas(self, progress: ReplicaProgress) -> None:
        for error in progress.errors:
            self._say_once(error, error)
        if progress.left_files:
            self._most_bytes = max(self._most_bytes, progress.left_bytes)
            text = f"{count_text(progress.left_files, 'file')} left"
            self.show(text, self._most_bytes - progress.left_bytes, self._most_bytes)

    def _show_uploads(self, progress: StoreProgress) -> None:
        sent = progress.sent_bytes
        self._stored_bytes += max(0, self._pending_bytes - progress.pending_bytes)
        self._pending_bytes = progress.pending_bytes
        done = self._stored_bytes + sent
        text = f"{progress.pending_objects} left"
        for trouble in progress.troubles[:1]:
            text += f", failing for {duration_text(trouble['age_s'])}"
            self._say_once(trouble["reason"], trouble_text(trouble))
        key = short(progress.uploading[0].key) if progress.uploading else ""
        if progress.writing and not key:
            text += f", open for writing: {short(progress.writing)}"
        self.show(text, done, done + max(0, progress.pending_bytes - sent), key)

    def _say_once(self, problem: str, text: str) -> None:
        """Prints a line that stays, above the bar if there is one."""
        if problem in self._printed or self._quiet:
            return
        self._printed.add(problem)
        if self._progress is None:
            say_wrapped(text, "red", err=True)
        else:
            console = self._progress.console  # it would break a long path
            lines = "\n".join(wrapped(text, console.width))
            console.print(lines, style="red", markup=False, soft_wrap=True)
