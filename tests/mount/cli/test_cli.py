"""Tests of features that all commands share: help with an example, JSON output, completion."""

import json
import os
import signal
import subprocess
import sys
import time
from collections.abc import Iterator
from pathlib import Path

import click
import pytest

from mount import VERSION
from mount.cli.completion import SHELLS, VARIABLE
from mount.cli.main import MODULES, cli, run
from mount.console.output import count_text
from mount.protocol import client
from mount.protocol.answers import Answer, FileResult, Notice, ProcessedFiles, ResultBatch
from mount.protocol.calls import ask_worker
from mount.protocol.requests import VerifyRequest
from mount.system.run_dir import RunDir
from tests.support.harness import REPO_ROOT
from tests.support.waiting import DEADLINE_S

# their output is of no use to scripts
WITHOUT_JSON = {
    "certs", "completion", "csi", "gateway export", "gateway hyperpod", "install-helper", "logs", "run", "top",
}  # fmt: skip


def commands(group: click.Group, path: tuple[str, ...] = ()) -> Iterator[tuple[str, click.Command]]:
    """Yields all commands with their full names."""
    context = click.Context(group)
    for name in group.list_commands(context):
        command = group.get_command(context, name)
        assert command is not None
        if isinstance(command, click.Group):
            yield from commands(command, (*path, name))
        else:
            yield " ".join((*path, name)), command


ALL = dict(commands(cli))


@pytest.mark.parametrize("name", ALL)
def test_help_has_an_example_of_that_command(name: str) -> None:
    text = ALL[name].help or ""
    assert f"Example: ckptfs {name}" in text, text
    for parameter in ALL[name].params:
        if isinstance(parameter, click.Option):
            assert parameter.help, f"{name} {parameter.name}"


@pytest.mark.parametrize("name", sorted(set(ALL) - WITHOUT_JSON))
def test_scripts_get_json(name: str) -> None:
    assert "--json" in [option for each in ALL[name].params for option in each.opts]


@pytest.mark.parametrize("module", sorted(MODULES))
def test_commands_do_not_import_libraries_of_daemons(module: str) -> None:
    """Commands must start fast, because scripts run them in loops, and shells for each completion."""
    code = f"import sys, mount.cli.main, {module}; print(*sys.modules)"
    done = subprocess.run(
        [sys.executable, "-c", code], capture_output=True, text=True, timeout=DEADLINE_S, check=True
    )
    loaded = set(done.stdout.split())
    assert module in loaded
    assert not loaded & {"trio", "pyfuse3", "requests", "botocore", "prometheus_client"}
    assert loaded & set(MODULES) <= {module, "mount.cli.files", "mount.cli.status"}


# options that these commands need
EXTRA_OPTIONS = {"whatif": ("--lose", "a")}
NO_MOUNT = sorted(
    set(ALL) - WITHOUT_JSON - {"mount", "doctor", "bench", "config check", "config reference"}
)


@pytest.mark.parametrize("name", NO_MOUNT)
def test_failures_are_one_line_and_json_if_requested(
    name: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.setenv("CKPTFS_RUN_DIR", str(tmp_path / "run"))
    assert run(cli, [*name.split(" "), str(tmp_path), "--json", *EXTRA_OPTIONS.get(name, ())]) == 3
    output = capsys.readouterr()
    failure = json.loads(output.out)
    assert failure["exit_status"] == 3
    assert str(tmp_path) in failure["error"]
    assert output.err == f"ckptfs: {failure['error']}\n"


@pytest.mark.parametrize(
    ("arguments", "message"),
    [
        (["mount"], "Missing argument 'MOUNTPOINT'; see `ckptfs mount --help`"),
        (["config", "chek"], "No such command 'chek'. Did you mean 'check'?; see `ckptfs config"),
        (["staus"], "No such command 'staus'. Did you mean 'status'?; see `ckptfs --help`"),
        (["frobnicate"], "No such command 'frobnicate'; see"),
        (["certs", "/nowhere", "--node", "a b"], "node 'a b': must be"),
        (["top", "/x", "--interval", "soon"], "'soon' is not a duration: write for example 90s"),
    ],
)
def test_wrong_usage_is_one_line(
    arguments: list[str], message: str, capsys: pytest.CaptureFixture[str]
) -> None:
    assert run(cli, arguments) == 2
    output = capsys.readouterr()
    assert message in output.err
    assert (output.out, output.err.count("\n")) == ("", 1)


@pytest.mark.parametrize(
    ("count", "noun", "verb", "text"),
    [
        (1, "file", "", "1 file"),
        (0, "copy", "", "0 copies"),
        (1, "change", "waits", "1 change waits"),
        (2, "change", "waits", "2 changes wait"),
        (2, "file", "is", "2 files are"),
    ],
)
def test_counts_agree_with_their_nouns(count: int, noun: str, verb: str, text: str) -> None:
    assert count_text(count, noun, verb) == text


@pytest.mark.parametrize("group", [[], ["config"]])
def test_the_list_of_commands_is_not_cut(
    group: list[str], capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("COLUMNS", "80")
    assert run(cli, [*group, "--help"]) == 0
    assert "..." not in capsys.readouterr().out.partition("Options:")[2]


def test_no_arguments_print_the_help(capfd: pytest.CaptureFixture[str]) -> None:
    run(cli, [])
    output = capfd.readouterr()
    assert "  umount " in output.out + output.err


def test_closed_stdout_is_not_an_error(tmp_path: Path) -> None:
    """A reader that exits early is no error either."""
    ckptfs = f"CKPTFS_RUN_DIR={tmp_path} {sys.executable} -m mount.cli.main"
    for line in (f"{ckptfs} status >&-", f"{ckptfs} config reference | true"):
        done = subprocess.run(
            ["bash", "-c", line], capture_output=True, text=True, timeout=DEADLINE_S, check=True
        )
        assert done.stderr == ""


def test_ctrl_c_never_shows_a_traceback() -> None:
    """Not even while Python starts, or while it imports the command."""
    command = [Path(sys.executable).with_name("ckptfs"), "mount", "/nonexistent"]
    for number in range(16):
        process = subprocess.Popen(command, stderr=subprocess.PIPE, text=True)
        time.sleep(number * 0.02)
        process.send_signal(signal.SIGINT)
        error = process.communicate(timeout=DEADLINE_S)[1].strip()
        assert error in ("", "ckptfs: interrupted") or "no such directory" in error, error


def complete(**variables: str) -> str:
    """Returns the completions that `ckptfs` prints for bash."""
    done = subprocess.run(
        [
            sys.executable,
            "-c",
            "import sys; sys.argv[0]='ckptfs'; from mount.cli.main import main; main()",
        ],
        env=os.environ | {VARIABLE: "bash_complete"} | variables,
        capture_output=True,
        text=True,
        timeout=DEADLINE_S,
        check=True,
    )
    return done.stdout


def test_a_shell_completes_commands_options_and_files() -> None:
    assert complete(COMP_WORDS="ckptfs pers", COMP_CWORD="1") == "plain,persist\n"
    assert (
        complete(COMP_WORDS="ckptfs config re", COMP_CWORD="2") == "plain,reference\nplain,reload\n"
    )
    assert "plain,--drain-timeout" in complete(COMP_WORDS="ckptfs umount --dr", COMP_CWORD="2")
    assert complete(COMP_WORDS="ckptfs verify /x", COMP_CWORD="2").startswith("file,")


@pytest.mark.parametrize("shell", SHELLS)
def test_completion_prints_a_script_for_the_shell(shell: str) -> None:
    done = subprocess.run(
        [sys.executable, "-m", "mount.cli.main", "completion", shell],
        capture_output=True,
        text=True,
        timeout=DEADLINE_S,
        check=True,
    )
    assert f"{VARIABLE}={shell}_complete" in done.stdout
    if shell == "bash":
        subprocess.run(["bash", "-n"], input=done.stdout, text=True, check=True)


def test_bash_uses_the_completion_script(tmp_path: Path) -> None:
    """Runs the script of `ckptfs completion bash` like bash does when the user presses Tab."""
    command = tmp_path / "ckptfs"
    command.write_text(f'#!/bin/sh\nexec {sys.executable} -m mount.cli.main "$@"\n')
    command.chmod(0o755)
    script = """
        eval "$(ckptfs completion bash)"
        for words in "ckptfs pers" "ckptfs config re"; do
            COMPREPLY=() COMP_WORDS=($words) COMP_CWORD=$((${#COMP_WORDS[@]} - 1))
            $(complete -p ckptfs | grep -o '_[a-z_]*completion') ckptfs "${COMP_WORDS[COMP_CWORD]}"
            echo "${COMPREPLY[@]}"
        done"""
    done = subprocess.run(
        ["bash", "-c", script],
        env=os.environ | {"PATH": f"{tmp_path}:{os.environ['PATH']}", "PYTHONPATH": str(REPO_ROOT)},
        cwd=tmp_path,
        capture_output=True,
        text=True,
        timeout=DEADLINE_S,
        check=True,
    )
    assert done.stdout == "persist\nreference reload\n", done.stderr


def test_version_is_known_without_an_installation(
    monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.setattr(sys, "path", [])  # finds no installed package
    assert run(cli, ["--version"]) == 0
    assert capsys.readouterr().out == f"ckptfs {VERSION}\n"


def test_results_of_a_worker_that_died_do_not_count(monkeypatch: pytest.MonkeyPatch) -> None:
    attempts = iter("ab")

    def stream(*_: object) -> Iterator[Notice | Answer]:
        attempt = next(attempts)
        yield ResultBatch([FileResult(b"f", attempt)])
        if attempt == "a":
            raise client.ConnectionLost
        yield ProcessedFiles([FileResult(b"g", attempt)])

    monkeypatch.setattr(client, "_replies", stream)
    monkeypatch.setattr(RunDir, "is_live", lambda run: True)
    answer = ask_worker(RunDir("x"), VerifyRequest())
    results = [(each.path, each.outcome) for each in answer.results]
    assert results == [(b"f", "b"), (b"g", "b")]
