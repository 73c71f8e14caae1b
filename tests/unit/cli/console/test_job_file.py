"""A job file means the same as the options that it sets."""

import re
from dataclasses import dataclass, field
from pathlib import Path
from typing import Annotated
from unittest.mock import patch

import pytest
from msgspec import Meta
from typer.testing import CliRunner

from hydra_node import Client, JobRequest, PaymentOptions, ReadOptions, TrainingOptions
from hydra_node.chain.amounts import HYDRA_TOKEN
from hydra_node.cli.console.flags import FlagsOf
from hydra_node.cli.console.job_file import MAX_FILE_BYTES
from hydra_node.cli.console.typer_adapter import Commands
from hydra_node.cli.main import app as node
from hydra_node.errors import HydraError
from hydra_node.jobs.create import job_key
from tests.support.paths import ROOT
from tests.unit.cli.console.test_request import CREATE, key, made_of

KEYS = CREATE.context_settings["obj"]


@pytest.fixture(autouse=True)
def _in_a_temporary_folder(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)


def request_of(content: str, *options: str) -> JobRequest:
    """Return the request that `job create` makes of a job file and flags."""
    Path("job.toml").write_text(content)
    return made_of("--file=job.toml", "--data=a", *options)


def test_every_kind_of_option_can_be_set() -> None:
    amount = "0.000012345678901234"
    content = (
        f'title = "-a"\nmax-length = 9\nvalidator-fee = {amount}\nuse = ["a", "b"]\nbrowsers = true\ntrainer = "ann"'
    )
    assert request_of(content) == JobRequest(
        data=["a"],
        title="-a",
        trainers=["ann"],
        columns=ReadOptions(use=("a", "b")),
        training=TrainingOptions(max_length=9, browsers=True),
        payment=PaymentOptions(validator_fee=amount),
    )


def test_the_file_yields_to_the_command_line(capsys: pytest.CaptureFixture[str]) -> None:
    request = request_of('title = "ada"\nseed = 2\ndrop = ["a"]', "--seed=3", "--drop=b")
    assert (request.title, request.training.seed, request.columns.drop) == ("ada", 3, ("b",))
    assert capsys.readouterr().out.splitlines() == [
        f"--{key} replaces the value in job.toml" for key in ("seed", "drop")
    ]


@pytest.mark.parametrize("key", sorted(KEYS.flagless))
def test_a_key_that_is_typed_as_a_flag_is_explained(key: str) -> None:
    refused = CliRunner().invoke(node, ["job", "create", "--data=a", f"--{key}=1"])
    assert refused.exit_code == 2 and f"write {key} = " in refused.stderr and "--file" in refused.stderr


def test_a_remedy_names_the_key_and_a_value_that_can_be_pasted() -> None:
    refusal = HydraError("there is one row", remedy="pass --validation-split 0, or --steps 1")
    with patch("hydra_node.jobs.create.create_job", side_effect=refusal):
        error = CliRunner().invoke(node, "job create --data=a").exception
    assert str(error) == (
        "there is one row; pass `validation-split=0`, or --steps 1; "
        "to set `validation-split`, write validation-split = NUMBER in a TOML file, and pass that file with --file"
    )
    assert request_of("validation-split=0").training.validation_split == 0


def test_notes_name_keys_and_explain_them_once() -> None:
    def plan(client: Client, *_: object, **__: object) -> None:
        client.session.note("rows are truncated (see --max-length)")
        client.session.note("try --lora, or a lower --lr")

    with patch.object(Client, "plan_job", plan):
        first, advice, second = CliRunner().invoke(node, "job create --data=a --dry-run").stdout.splitlines()
    assert (first, second) == ("rows are truncated (see `max-length`)", "try --lora, or a lower `lr`")
    assert "max-length = NUMBER" in advice


def test_the_reference_lists_every_key() -> None:
    """To update the page, copy the rows from this test's failure."""
    rows = []
    for name, option in KEYS.options.items():
        description = re.sub(r"`\w+`", lambda found: found[0].replace("_", "-"), option.help)
        allowed = f" {option.allowed.capitalize()}." if option.allowed else ""
        flag = "" if name in KEYS.flagless else "yes"
        rows.append(f"| `{name}` | {flag} | {description}{allowed} |")
    page = (ROOT / "docs" / "reference" / "job-file.md").read_text(encoding="utf-8")
    assert [line for line in page.splitlines() if line.startswith("| `")] == rows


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
        ("max_length = 8", "cannot set 'max_length'.*max-length"),
        ("seats = 2", r"cannot set 'seats'.*\[spec\]"),
        ("dry-run = false", "cannot set 'dry-run'"),
        ('personal-data = "keep"', "cannot set 'personal-data'"),
        ("local = false", "cannot set 'local'"),
        ("yes = true", "cannot set 'yes'"),
        ('out = "elsewhere"', "cannot set 'out'"),
        ('rpc = "https://example.org"', "cannot set 'rpc'"),
        ('wallet = "savings"', "cannot set 'wallet'"),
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
        request_of(content)


@pytest.mark.parametrize(
    ("content", "flag", "message"),
    [
        ("max-length = 0", "--seed=2", "job.toml: `max-length` is 0; expected at least 4"),
        ("batch = 9", "--batch=0", "--batch is 0; expected at least 1"),
        ("steps = 5", "--epochs=1", "job.toml: --epochs cannot be used with `steps`; remove --epochs"),
        ("", "--data=", "--data is ''; expected a name"),
    ],
)
def test_an_error_names_an_option_as_it_was_given(content: str, flag: str, message: str) -> None:
    with pytest.raises(HydraError) as raised:
        request_of(content, flag)
    assert str(raised.value) == message


@dataclass(frozen=True, kw_only=True)
class LaterTraining(TrainingOptions):
    rest_steps: Annotated[int, Meta(ge=0)] = 0
    """Steps of rest."""


@dataclass(frozen=True, kw_only=True)
class LaterRequest(JobRequest):
    training: LaterTraining = field(default_factory=LaterTraining)


def test_one_field_makes_a_key_and_an_argument() -> None:
    app = Commands(add_completion=False, rich_markup_mode=None)

    @app.command()
    def create(request: Annotated[LaterRequest, FlagsOf(LaterRequest, only=("model", "data"), has_file=True)]) -> None:
        print(job_key(request, HYDRA_TOKEN, ["a"]), end="")

    def run(flags: str) -> str:
        return CliRunner().invoke(app, f"--model=mlp --data=a {flags}", catch_exceptions=False).stdout

    Path("job.toml").write_text("rest-steps = 3")
    in_python = LaterRequest(model="mlp", data="a", training=LaterTraining(rest_steps=3))
    assert run("--file=job.toml") == job_key(in_python, HYDRA_TOKEN, ["a"]) != run("")
    assert run("") == key(Path("a")), "a new option must not make an earlier request pay again"
