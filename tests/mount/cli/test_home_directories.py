"""A ~ that the shell has left in the value of an option."""

import click

from mount.cli.main import cli
from tests.mount.cli.test_cli import ALL


def resolved(name: str, *words: str) -> list[str]:
    command, rest = cli, [*name.split(), *words]
    for _ in name.split():
        _, command, rest = command.resolve_command(click.Context(command), rest)
    return rest


def test_each_option_of_each_command_is_expanded(monkeypatch):
    monkeypatch.setenv("HOME", "/home/me")
    for name, command in ALL.items():
        for option in command.params:
            if isinstance(option, click.Option) and not option.is_flag:
                flag = max(option.opts, key=len)
                assert resolved(name, f"{flag}=~/a=~") == [f"{flag}=/home/me/a=~"]
                assert resolved(name, flag, "~") == [flag, "/home/me"]
    assert resolved("run", "--disk=~/d") == ["--disk=/home/me/d"]


def test_arguments_and_the_command_of_a_job_stay():
    for name, *words in map(str.split, ["run --over=./~ -- train --out=~/a", "ls --json ~/a"]):
        assert resolved(name, *words) == words
