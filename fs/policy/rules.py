"""Parses, validates and matches the upload rules of a configuration file. Pure.

Invariants:
- Every Rule object is valid. The first rule whose path matches a file applies. Files without a rule are uploaded as
  soon as possible.
- A path without "/" matches a name in any directory. A path with "/" starts at the top of the mount. A matching
  directory includes everything below it. "*" and "?" do not match "/", "**" does.
- "[0-9]" and "{pt,bin}" work as in a shell. A path also matches the name that really has these characters.
- An absolute path in a configuration file includes the mountpoint (`/ckpt/scratch`). `Settings.at` removes it, so
  "/scratch" in this module is `scratch` at the top of the mount.
"""

import enum
import fnmatch
import functools
import re
import unicodedata
from collections.abc import Iterable
from typing import Annotated, Literal, NamedTuple

import msgspec

from fs.errors import CkptfsError
from fs.policy import globs
from fs.policy.durations import InvalidDuration, duration_warning, parse_duration_s
from fs.policy.group_pattern import TimedPattern
from fs.types import NAME_MAX_BYTES

MAX_KEEP = 10_000
MAX_REPLICAS = 16
MAX_DURATION_S = 366 * 86400
MAX_PATH_LENGTH = 4096
_NTH = re.compile(
    r"every\s+(\d{1,20})(?:(?:st|nd|rd|th)(?: group| checkpoint| save)?| checkpoints| saves)"
)
_EVERY = re.compile(r"every\s+(.+)")
_LAST = re.compile(r"last\s*(\d{1,20})(?: checkpoints?| saves?)?")
PERSIST_FORMS = (
    "'always', 'never', 'latest', 'every 10m' (a duration), or 'every 5th' (of the checkpoints)"
)


RETAIN_FORMS = (
    "'mirror', 'last 5' or 'every 10th' (of the checkpoints), '30d' (a duration), or 'all'"
)


class InvalidRule(CkptfsError, ValueError):
    """A rule is invalid. The message names the value and the allowed ones."""


class PersistMode(enum.Enum):
    ALWAYS = "always"
    NEVER = "never"
    LATEST = "latest"
    INTERVAL = "interval"
    NTH = "nth"


class Persist(NamedTuple):
    """The parsed setting `persist`. *every_ns* is set for INTERVAL, *nth* for NTH."""

    mode: PersistMode
    every_ns: int = 0
    nth: int = 0


class RetainMode(enum.Enum):
    """Which deleted checkpoints a rule keeps in the object store."""

    MIRROR = "mirror"
    LAST = "last"
    NTH = "nth"
    DURATION = "duration"
    ALL = "all"


class Retain(NamedTuple):
    """The parsed setting `retain`. *newest* is set for LAST, *for_ns* for DURATION, *nth* for NTH."""

    mode: RetainMode
    newest: int = 0
    for_ns: int = 0
    nth: int = 0


def _doc(description: str) -> msgspec.Meta:
    return msgspec.Meta(description=description)


def parse_duration_ns(text: str) -> int:
    """Parses a duration such as "90s", "10m", "1h30m" or "2d" into nanoseconds. Raises InvalidRule."""
    try:
        seconds = parse_duration_s(text, needs_unit=True)
    except InvalidDuration as error:
        raise InvalidRule(str(error)) from None
    if not 0 < seconds <= MAX_DURATION_S:
        raise InvalidRule(f"{text!r}: a duration must be above 0 and at most 366d")
    return int(seconds * 1e9)


def parse_persist(text: str) -> Persist:
    plain = " ".join(text.lower().split())
    if plain in ("always", "never", "latest"):
        return Persist(PersistMode(plain))
    if nth := _NTH.fullmatch(plain):
        if not 1 <= int(nth[1]) <= 1_000_000:
            raise InvalidRule(f"persist {text!r}: must be between every 1st and every 1000000th")
        return Persist(PersistMode.NTH, nth=int(nth[1]))
    if every := _EVERY.fullmatch(plain):
        duration = re.sub(r"^(?=(minute|hour|day|week)$)", "1 ", every[1])
        return Persist(PersistMode.INTERVAL, every_ns=parse_duration_ns(duration))
    raise InvalidRule(f"persist {text!r}: allowed are {PERSIST_FORMS}")


def parse_retain(text: str) -> Retain:
    plain = " ".join(text.lower().split())
    if plain in ("mirror", "all"):
        return Retain(RetainMode(plain))
    if last := _LAST.fullmatch(plain):
        if not 1 <= int(last[1]) <= MAX_KEEP:
            raise InvalidRule(f"retain {text!r}: must be between last 1 and last {MAX_KEEP}")
        return Retain(RetainMode.LAST, newest=int(last[1]))
    if nth := _NTH.fullmatch(plain):
        if not 1 <= int(nth[1]) <= 1_000_000:
            raise InvalidRule(f"retain {text!r}: must be between every 1st and every 1000000th")
        return Retain(RetainMode.NTH, nth=int(nth[1]))
    if re.match(r"[\d.]+ ?[a-z]", plain):
        return Retain(RetainMode.DURATION, for_ns=parse_duration_ns(plain))
    raise InvalidRule(f"retain {text!r}: allowed are {RETAIN_FORMS}")


def _from_top(path: str) -> str:
    """Returns the path of a rule relative to the top of the mount. Raises InvalidRule if it cannot match any file."""
    plain = path.removeprefix("/").removesuffix("/")
    if not plain:
        raise InvalidRule(f"path {path!r}: write for example 'runs/**', '*.pt' or '**' for all")
    if not {"", ".", ".."}.isdisjoint(plain.split("/")):
        raise InvalidRule(f"path {path!r} matches no file: leave out '//', '.' and '..'")
    return plain if "/" in plain or path.startswith("/") else f"**/{plain}"


def _alternatives(path: str) -> list[str]:
    """Returns the paths that the braces in a path stand for. Raises InvalidRule."""
    if len(path) > MAX_PATH_LENGTH:
        raise InvalidRule(f"path {path[:40]!r}...: longer than {MAX_PATH_LENGTH} characters")
    try:
        return [choice for choice in globs.expand_braces(path) if choice.strip("/")] or [path]
    except ValueError as error:
        raise InvalidRule(f"path {path!r}: {error}") from None


@functools.lru_cache(maxsize=4096)
def _regex_of(path: str, *, is_literal: bool = False) -> re.Pattern[str]:
    """Compiles a path. *is_literal*: brackets and braces match only themselves."""
    spellings = [(_from_top(path), False)]
    for choice in [] if is_literal else _alternatives(path):
        top = _from_top(choice.replace("//", "/"))
        # text from macOS has accents as separate characters
        spellings += [(top, True), (unicodedata.normalize("NFC", top), True)]
    try:
        patterns = [globs.translate(text, with_classes=classes) for text, classes in spellings]
    except ValueError as error:
        raise InvalidRule(f"path {path!r}: {error}") from None
    return re.compile(f"(?:{'|'.join(dict.fromkeys(patterns))})(?:/.*)?", re.DOTALL)


def covers(earlier: str, later: str) -> bool:
    """Returns whether the path of a rule matches every file that the path of a later rule matches.

    It tests the shallowest and the deepest file that *later* matches, with names that only a wildcard can match.
    """
    if "?" in earlier:
        return earlier == later
    deep = "\0/" * (earlier.count("/") + 2)
    shallowest = {"**/": "", "**": "\0", "*": "\0", "?": "\0"}
    deepest = shallowest | {"**/": deep, "**": f"{deep}\0"}
    matcher, top = _regex_of(earlier, is_literal=True), _from_top(later)
    return all(matcher.fullmatch(_filled(top, names)) for names in (shallowest, deepest))


def _filled(pattern: str, names: dict[str, str]) -> str:
    return globs.WILDCARD.sub(lambda found: names[found[0]], pattern)


def check_commit(name: str) -> None:
    """Raises InvalidRule unless a text is empty, or can name the file that ends a save."""
    if "/" in name:
        raise InvalidRule(f"commit {name!r}: give only the name of the file, as in 'meta.json'")
    if len(name) > NAME_MAX_BYTES or name != name.strip() or not name.isprintable():
        raise InvalidRule(f"commit {name[:40]!r}: not a file name; write for example 'meta.json'")
    if name and not name.strip("*?."):
        raise InvalidRule(
            f"commit {name!r}: name one file of a save, as in 'meta.json' or 'done_*'"
        )


def is_commit(name: str, key: str) -> bool:
    """Returns whether a key has the *name* of a rule's `commit`."""
    last = key.rpartition("/")[2]
    return last == name or fnmatch.fnmatchcase(last, name)


class Rule(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """One rule of the configuration file. The constructor raises InvalidRule (a ValueError) for invalid values."""

    path: Annotated[
        str,
        _doc(
            "files that the rule applies to, relative to the mount or absolute (`/ckpt/scratch`); `*` and `?` do "
            "not match `/`, `**` does; `[0-9]`, `[!a]`, `{pt,bin}` and `{1..8}` work as in a shell; a path without "
            "`/` matches in any directory; a directory includes everything below it"
        ),
    ]
    persist: Annotated[
        str,
        _doc(
            "which checkpoints are uploaded: `always` (all), `never`, `latest`, `every 30m`, `every 5th`"
        ),
    ] = "always"
    retain: Annotated[
        str,
        _doc(
            "which checkpoints stay in the store after they are deleted here: `mirror` (none), `last 5` (the "
            "newest 5 of each series), `every 10th`, `30d` (for 30 days after the upload), `all`. It also keeps "
            "deleted runs and other files [in the trash](internals/store.md#keeping-deleted-checkpoints)"
        ),
    ] = "mirror"
    keep: Annotated[
        int,
        _doc("evict this many of the newest checkpoints last, and older ones first; 0 to 10000"),
    ] = 0
    fsync: Annotated[
        Literal["safe", "local", "replicated", "durable"],
        _doc(
            "what fsync(2) and a move into the mount wait for: another node or the store, except in a declared save "
            "with a safe predecessor (`safe`); nothing (`local`); all replicas (`replicated`); the upload (`durable`)"
        ),
    ] = "safe"
    pin: Annotated[bool, _doc("never evict these files from memory")] = False
    max_age: Annotated[
        str, _doc("longest delay before the upload, regardless of `persist`: `2h`")
    ] = ""
    group: Annotated[
        str,
        _doc(
            "regular expression for checkpoint names that ckptfs does not recognise; its capture group is the number"
        ),
    ] = ""
    replicas: Annotated[
        int | None,
        _doc("replicas on other nodes, 0 to 16; default: the setting of the mount"),
    ] = None
    on_loss: Annotated[
        Literal["recover", "fail"],
        _doc(
            "after a job or a node dies: `recover` undoes an incomplete last save; "
            "with `fail` no checkpoint is moved or restored, and lost files give EIO"
        ),
    ] = "recover"
    commit: Annotated[
        str,
        _doc(
            "name of the file that the job writes last in each save, beside its other files or above them: "
            "`meta.json`, `done_*`; a save without it is undone when its job dies"
        ),
    ] = ""

    def __post_init__(self) -> None:
        _regex_of(self.path)
        check_commit(self.commit)
        parsed = _numbered(0, self)
        if parsed.persist.mode is PersistMode.NEVER:
            excluded = {
                "retain": parsed.retain.mode is not RetainMode.MIRROR,
                "max_age": bool(self.max_age),
                "fsync": self.fsync == "durable",
            }
            if used := [name for name, is_used in excluded.items() if is_used]:
                text = f"{used[0]} = {getattr(self, used[0])!r}"
                raise InvalidRule(f"persist = 'never' and {text} contradict each other")
        if not 0 <= self.keep <= MAX_KEEP:
            raise InvalidRule(f"keep = {self.keep}: allowed are 0 to {MAX_KEEP} checkpoints")
        if self.replicas is not None and not 0 <= self.replicas <= MAX_REPLICAS:
            raise InvalidRule(f"replicas = {self.replicas}: allowed are 0 to {MAX_REPLICAS} copies")
        if self.replicas == 0 and self.fsync == "replicated":
            raise InvalidRule("replicas = 0 and fsync = 'replicated' contradict each other")

    @property
    def needs_store(self) -> bool:
        """Whether the rule has settings that need an object store."""
        plain = Rule(
            self.path,
            fsync=self.fsync,
            replicas=self.replicas,
            group=self.group,
            on_loss=self.on_loss,
            commit=self.commit,
        )
        return self != plain or self.fsync == "durable"

    @property
    def needs_cluster(self) -> bool:
        """Whether the rule has settings that need a cluster."""
        return self.fsync == "replicated" or self.replicas is not None

    def warnings(self) -> list[str]:
        """Describes valid values that may not mean what their author expects."""
        warnings = [
            f"{key}: {warning}"
            for key in ("persist", "retain", "max_age")
            if (warning := duration_warning(getattr(self, key)))
        ]
        if match := re.search(
            r"^[!^]|[\\|$]|(?<=\])[+]|\[(?!.*\])|\{(?!.*\})|,(?= ?\*[^}]*$)", self.path
        ):
            warnings.append(
                f"path {self.path!r}: {match[0]!r} has no special meaning here: use *, **, ?, [0-9] or {{a,b}}"
            )
        return warnings

    def given(self) -> dict[str, object]:
        """Returns the keys whose values are not the defaults."""
        values = ((field, getattr(self, field.name)) for field in msgspec.structs.fields(self))
        return {field.name: value for field, value in values if value != field.default}

    def text(self) -> str:
        """Returns the settings in one line."""
        texts = [f"persist {self.persist}"]
        for field in msgspec.structs.fields(self):
            value = getattr(self, field.name)
            if field.name not in ("path", "persist") and value != field.default:
                texts.append(field.name if value is True else f"{field.name} {value}")
        return ", ".join(texts)


@functools.lru_cache(maxsize=1024)
def _pattern_of(text: str) -> TimedPattern:
    try:
        pattern = TimedPattern(text)
    except (re.error, OverflowError, RecursionError) as error:
        raise InvalidRule(f"group {text!r}: not a regular expression: {error}") from error
    if not pattern.groups:
        raise InvalidRule(f"group {text!r}: put the number in parentheses, as in 'snap-(\\d+)'")
    return pattern


class NumberedRule(NamedTuple):
    """A rule with its parsed settings. *number* is its position in the file from 1, or 0 for the default rule."""

    number: int
    rule: Rule
    persist: Persist
    retain: Retain
    max_age_ns: int
    pattern: TimedPattern | None

    @property
    def by_group(self) -> bool:
        """Whether the rule selects whole checkpoints."""
        return self.persist.mode in (PersistMode.LATEST, PersistMode.INTERVAL, PersistMode.NTH)

    def label(self) -> str:
        """Returns a text that identifies the rule for users."""
        if not self.number:
            return "no rule"
        return f"rule {self.number} ({self.rule.path}: {self.rule.persist})"


def _numbered(number: int, rule: Rule) -> NumberedRule:
    return NumberedRule(
        number,
        rule,
        parse_persist(rule.persist),
        parse_retain(rule.retain),
        parse_duration_ns(rule.max_age) if rule.max_age else 0,
        _pattern_of(rule.group) if rule.group else None,
    )


DEFAULT = _numbered(0, Rule("**"))


class Policy:
    """All rules of a mount, in the order of the configuration file.

    The rules can change while a worker runs. A cache of anything derived from them must compare `generation`.
    """

    def __init__(self, rules: list[Rule] | None = None) -> None:
        self.generation = 0
        self.rule_for = functools.lru_cache(maxsize=1 << 14)(self._rule_for)
        self._compile(rules or [])

    def replace(self, rules: list[Rule]) -> bool:
        """Applies other rules from now on. Returns whether they differ from the current ones."""
        if rules == [numbered.rule for numbered in self.rules]:
            return False
        self._compile(rules)
        self.rule_for.cache_clear()
        self.generation += 1
        return True

    def _compile(self, rules: list[Rule]) -> None:
        self.rules = [_numbered(number, rule) for number, rule in enumerate(rules, 1)]
        self._matchers = [(_regex_of(numbered.rule.path), numbered) for numbered in self.rules]

    @property
    def retains(self) -> bool:
        """Whether any rule keeps deleted checkpoints in the object store."""
        return any(numbered.retain.mode is not RetainMode.MIRROR for numbered in self.rules)

    def commit_for(self, keys: Iterable[str]) -> str:
        """Returns the first `commit` that applies to one of some files, or ""."""
        if not any(numbered.rule.commit for numbered in self.rules):
            return ""
        return next(filter(None, (self.rule_for(key).rule.commit for key in keys)), "")

    def _rule_for(self, key: str) -> NumberedRule:
        """Returns the rule that applies to a key. Keys of directories end in "/"."""
        plain = key.rstrip("/")
        for matcher, numbered in self._matchers:
            if matcher.fullmatch(plain):
                return numbered
        return DEFAULT
