"""A job file means the same as the options that it sets."""

from dataclasses import dataclass, field
from pathlib import Path
from typing import Annotated, Any

import pytest
import typer
from msgspec import Meta
from typer.testing import CliRunner

from hydra_node import JobRequest, TrainingOptions
from hydra_node.chain.amounts import HYDRA_TOKEN
from hydra_node.cli.console import job_file
from hydra_node.cli.console.groups import Commands
from hydra_node.cli.console.job_file import MAX_FILE_BYTES
from hydra_node.errors import HydraError
from hydra_node.roles.sponsor.jobs.create import job_key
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
        ("local = false", "cannot set local"),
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


@pytest.mark.parametrize(
    ("content", "flag", "message"),
    [
        ("max-length = 0", "--seed=2", "job.toml: `max-length` is 0; expected at least 4"),
        ("max-length = 9", "--max-length=0", "--max-length is 0; expected at least 4"),
        ("steps = 5", "--epochs=1", "job.toml: --epochs cannot be used with `steps`; remove --epochs"),
        ("", "--data=", "--data is ''; expected a name"),
    ],
)
def test_an_error_names_an_option_as_it_was_given(content: str, flag: str, message: str) -> None:
    with pytest.raises(HydraError) as raised:
        CREATE.invoke(parse(content, flag))
    assert str(raised.value) == message


@dataclass(frozen=True, kw_only=True)
class LaterTraining(TrainingOptions):
    rest_steps: Annotated[int, Meta(ge=0)] = 0
    """Steps of rest."""


@dataclass(frozen=True, kw_only=True)
class LaterRequest(JobRequest):
    training: LaterTraining = field(default_factory=LaterTraining)


def test_one_field_makes_a_flag_a_key_and_an_argument(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(job_file, "JobRequest", LaterRequest)
    app = Commands(add_completion=False, rich_markup_mode=None)

    @app.command()
    def create(
        request: LaterRequest, file: Annotated[Path | None, typer.Option(callback=job_file.apply, is_eager=True)] = None
    ) -> None:
        print(job_key(request, HYDRA_TOKEN, ["a"]), end="")

    def run(flags: str) -> str:
        return CliRunner().invoke(app, f"--model=mlp --data=a {flags}", catch_exceptions=False).stdout

    Path("job.toml").write_text("rest-steps = 3")
    in_python = LaterRequest(model="mlp", data="a", training=LaterTraining(rest_steps=3))
    assert run("--rest-steps=3") == run("--file=job.toml") == job_key(in_python, HYDRA_TOKEN, ["a"]) != run("")
    assert run("") == key(Path("a")), "a new option must not make an earlier request pay again"
    assert "Steps of rest. At least 0." in run("--help-all")
