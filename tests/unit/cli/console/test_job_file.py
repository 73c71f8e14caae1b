"""A job file means the same as the options that it sets."""

from pathlib import Path
from typing import Any

import pytest

from hydra_node.cli.console.job_file import MAX_FILE_BYTES
from hydra_node.errors import HydraError
from tests.unit.cli.console.test_request import CREATE, key


@pytest.fixture(autouse=True)
def _in_a_temporary_folder(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)


def parse(content: str, *options: str) -> Any:
    Path("job.toml").write_text(content)
    return CREATE.make_context("create", ["--file", "job.toml", *options])


def test_every_kind_of_option_can_be_set() -> None:
    amount = "0.000012345678901234"
    from_file = parse(f'title = "-a"\nmax-length = 9\nrate = {amount}\ndrop = ["a", "b"]\nbrowsers = true')
    typed = parse("", "--title=-a", "--max-length=9", f"--rate={amount}", "--drop=a", "--drop=b", "--browsers")
    assert from_file.params == typed.params


def test_the_file_yields_to_the_command_line() -> None:
    values = parse('title = "ada"\nseed = 2\ndrop = ["a"]', "--seed=3", "--drop=b").params
    assert (values["title"], values["seed"], list(values["drop"])) == ("ada", "3", ["b"])


def test_only_a_changed_value_opens_another_job() -> None:
    def key_of_file(content: str) -> str:
        Path("job.toml").write_text(content)
        return key(Path("data"), "--file=job.toml")

    first = key_of_file("seed = 2")
    assert key_of_file("seed = 2  # lucky") == first
    assert key(Path("data"), "--seed=2") == first
    assert key_of_file("seed = 3") != first
    assert key_of_file('seed = 2\n[spec]\ncodec = "int8"') != first


@pytest.mark.parametrize(
    ("content", "message"),
    [
        ("max_length = 8", "unknown key 'max_length'.*max-length"),
        ("dry-run = false", "cannot set dry-run"),
        ('personal-data = "keep"', "cannot set personal-data"),
        ("yes = true", "cannot set yes"),
        ('out = "elsewhere"', "cannot set out"),
        ('rpc = "https://example.org"', "cannot set rpc"),
        ('wallet = "savings"', "cannot set wallet"),
        ('browsers = "no"', "true or false"),
        ("title = true", "a text or a number"),
        ("seed = [1, 2]", "a text or a number"),
        ("spec = 1", "table"),
        ('{"codec": "int8"}', "not valid TOML"),
        pytest.param("#" * (MAX_FILE_BYTES + 1), "too large", id="large"),
    ],
)
def test_mistakes_are_named(content: str, message: str) -> None:
    with pytest.raises(HydraError, match=message):
        parse(content)
