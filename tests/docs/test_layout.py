"""Tests that class names are unique, and that documents name existing paths."""

import re
from collections import Counter

from tests.support.harness import REPO_ROOT

PACKAGES = ("fs", "replicator", "mount")


def test_class_names_are_unique() -> None:
    counts = Counter(
        name
        for package in PACKAGES
        for path in (REPO_ROOT / package).rglob("*.py")
        for name in re.findall(r"^class (\w+)", path.read_text(), re.MULTILINE)
    )
    assert [name for name, count in counts.items() if count > 1] == []


def test_documents_name_only_existing_paths() -> None:
    for page in (*REPO_ROOT.glob("*.md"), *REPO_ROOT.glob("docs/**/*.md")):
        for path in re.findall(
            r"`((?:fs|replicator|mount|tests|examples)/[\w./-]+)`", page.read_text()
        ):
            assert (REPO_ROOT / path).exists(), f"{page.name} names {path}, which does not exist"


def test_life_of_a_job_names_each_part_of_run() -> None:
    page, top = (REPO_ROOT / "docs/internals/architecture.md").read_text(), REPO_ROOT / "mount/run"
    section = page.partition("## The life of a job")[2].partition("\n## ")[0]
    paths = re.findall(r"`(?:mount/run/)?([\w/]+\.py)`", section)
    assert [path for path in paths if not (top / path).exists()] == []
    paths += re.findall(r"`mount/run/([\w/]+\.py)`", page)
    parts = {path.relative_to(top).parts[0] for path in top.rglob("[a-z]*.py")}
    assert {path.partition("/")[0] for path in paths} == parts


def test_the_usual_case_comes_first_and_fits_on_a_screen() -> None:
    first = (REPO_ROOT / "docs/guarantees.md").read_text().split("\n## ")[1]
    assert first.startswith("The usual case") and len(first.split()) <= 350
