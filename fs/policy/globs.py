"""Translates the wildcards in the path of a rule to a regular expression. Pure.

Invariant: the time of a match grows only in proportion to the number of wildcards. Text between two of them matches at
its first place, in an atomic group: the next wildcard can skip whatever lies before a later place.
"""

import fnmatch
import re

MAX_ALTERNATIVES = 1024
MAX_FORKS = 4  # each doubles the size of the expression
WILDCARD = re.compile(r"\*\*/|\*\*|\*|\?")
_WILDCARD_OR_CLASS = re.compile(rf"{WILDCARD.pattern}|\[[!^]?+\]?+(?:\[:\w+:\]|[^\]/])*+\]")
_DEEP = {"**/": "(?:.*?/)??", "**": ".*?"}
_NAMED_CLASSES = {
    "[:digit:]": "0-9",
    "[:xdigit:]": "0-9A-Fa-f",
    "[:lower:]": "a-z",
    "[:upper:]": "A-Z",
    "[:alpha:]": "A-Za-z",
    "[:alnum:]": "0-9A-Za-z",
}
_BRACES = re.compile(r"\{([^{}]*)\}")
_RANGE = re.compile(r"(\d{1,18})\.\.(\d{1,18})")


def expand_braces(pattern: str) -> list[str]:
    """Returns a pattern for each choice in `{pt,bin}` and `{1..8}`. Raises ValueError if there are too many."""
    patterns = [pattern]
    while True:
        expanded: dict[str, None] = {}
        for text in patterns:
            match = _BRACES.search(text)
            if match is None:
                expanded[text] = None
                continue
            head, tail = text[: match.start()], text[match.end() :]
            expanded |= dict.fromkeys(head + choice + tail for choice in _choices(match[1]))
            if len(expanded) > MAX_ALTERNATIVES:
                raise ValueError(
                    f"its braces make more than {MAX_ALTERNATIVES} paths: use '*' or '[0-9]'"
                )
        if list(expanded) == patterns:
            return patterns
        patterns = list(expanded)


def _choices(text: str) -> list[str]:
    match = _RANGE.fullmatch(text)
    if match is None:
        return [choice.strip() for choice in text.split(",")]
    first, last = sorted(match.groups(), key=int)
    numbers = range(int(first), int(last) + 1)[: MAX_ALTERNATIVES + 1]
    return [str(number).zfill(len(first)) for number in numbers]


def translate(pattern: str, *, with_classes: bool) -> str:
    """Returns the regular expression for a pattern. Raises ValueError.

    Without *with_classes*, brackets match themselves.
    """
    spellings: list[list[str]] = [[]]
    for token in _tokens(pattern, with_classes=with_classes):
        for tokens in list(spellings):
            if token == "**/" and tokens and not tokens[-1].endswith("/"):
                # inside a name, it cannot skip any text: a**/b is ab, or a** and /b
                spellings.append([*tokens, "**", "/"])
            else:
                tokens.append(token)
        if len(spellings) > 1 << MAX_FORKS:
            raise ValueError(f"more than {MAX_FORKS} names end in '**': write 'name*/**/' instead")
    return "|".join(map(_translate_tokens, spellings))


def _tokens(pattern: str, *, with_classes: bool) -> list[str]:
    """Splits a pattern into its stars, and the regular expressions of all else."""
    tokens, position = [], 0
    for match in (_WILDCARD_OR_CLASS if with_classes else WILDCARD).finditer(pattern):
        tokens.append(re.escape(pattern[position : match.start()]))
        is_class = match[0].startswith("[")
        tokens.append(_translate_class(match[0]) if is_class else match[0].replace("?", "[^/]"))
        position = match.end()
    return list(filter(None, [*tokens, re.escape(pattern[position:])]))


def _translate_tokens(tokens: list[str]) -> str:
    regex = since_deep = since_star = ""
    for token in tokens:
        if token in _DEEP:
            regex += f"(?>{since_deep}{since_star})"
            since_deep, since_star = _DEEP[token], ""
        elif token == "*":
            since_deep += f"(?>{since_star})"
            since_star = "[^/]*?"
        else:
            since_star += token
    return regex + since_deep + since_star


def _translate_class(text: str) -> str:
    members = re.sub(r"^\^", "!", text[1:-1])
    for name, characters in _NAMED_CLASSES.items():
        members = members.replace(name, characters)
    return "(?!/)" + fnmatch.translate(f"[{members}]")[:-2]  # without its anchor, \Z
