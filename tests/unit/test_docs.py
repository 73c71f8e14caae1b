"""Documented commands parse, and relative links resolve."""

import re
import shlex
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest
import typer.main

from hydra_node.cli.main import app as node
from hydra_validator.cli import app as validator
from tests.support.paths import ROOT

PAGES = [ROOT / "README.md", ROOT / "CONTRIBUTING.md", *sorted((ROOT / "docs").rglob("*.md"))]
PROGRAMS = {"hydra-node": typer.main.get_command(node), "hydra-validator": typer.main.get_command(validator)}
NAMES = [str(page.relative_to(ROOT)) for page in PAGES]


def commands_in(text: str) -> Iterator[list[str]]:
    """Yield the argv of each Hydra command in a page's bash blocks, without the surrounding shell syntax."""
    for block in re.findall(r"```bash\n(.*?)```", text, re.DOTALL):
        for line in block.replace("\\\n", " ").splitlines():
            for part in re.findall(r'(?:^|;|do |--rm \w+)\s*(hydra-(?:node|validator) (?:"[^"]*"|[^;|&>])*)', line):
                yield shlex.split(part, comments=True)


def parse(command: Any, words: list[str]) -> None:
    """Parse a command line without running it."""
    with command.make_context(words[0], words[1:]) as context:
        subcommands = getattr(command, "commands", None)
        if subcommands is not None:
            rest = [*context._protected_args, *context.args]
            parse(subcommands[rest[0]], rest)


COMMANDS = sorted({shlex.join(words) for page in PAGES for words in commands_in(page.read_text(encoding="utf-8"))})


@pytest.mark.parametrize("command", COMMANDS)
def test_documented_command_parses(command: str) -> None:
    words = shlex.split(command.replace("$JOB", "2"))
    parse(PROGRAMS[words[0]], words)


def test_container_commands_parse() -> None:
    text = re.sub(r"\$\{.*?\}", "VALUE", (ROOT / "compose.yaml").read_text(encoding="utf-8"))
    commands = [shlex.split(line) for line in re.findall(r"command: (.*)", text)]
    assert len(commands) == 3
    for words in commands:
        parse(PROGRAMS[words[0]], words)


@pytest.mark.parametrize("page", PAGES, ids=NAMES)
def test_relative_links_resolve(page: Path) -> None:
    words = re.sub(r"```.*?```", "", page.read_text(encoding="utf-8"), flags=re.DOTALL)
    links = re.findall(r"\]\((?!https?:)([^)#\s]+)", words)
    assert [link for link in links if not (page.parent / link).exists()] == []


def test_unknown_command_is_rejected() -> None:
    with pytest.raises(KeyError):
        parse(PROGRAMS["hydra-node"], ["hydra-node", "data", "sumbit"])


def test_commands_are_extracted_from_loops_and_redirections() -> None:
    page = "```bash\nfor name in a b; do hydra-node balance --wallet $name; done\nhydra-validator run > log &\n```"
    assert list(commands_in(page)) == [["hydra-node", "balance", "--wallet", "$name"], ["hydra-validator", "run"]]


def test_the_reading_guide_names_functions_that_exist() -> None:
    text = (ROOT / "docs" / "explanation" / "architecture.md").read_text(encoding="utf-8")
    rows = re.findall(r"(\w+)` \| `([\w/]+\.py)`", text)
    assert rows
    for function, file in rows:
        [module] = [*ROOT.glob(f"node/hydra_node/{file}"), *ROOT.glob(f"validator/hydra_validator/{file}")]
        assert f"def {function}(" in module.read_text(encoding="utf-8")


@pytest.mark.parametrize(
    "page", [*ROOT.glob("docs/how-to/*.md"), *ROOT.glob("docs/tutorials/*.md")], ids=lambda path: path.stem
)
def test_a_guide_opens_with_whom_it_is_for(page: Path) -> None:
    _title, opening, *_ = page.read_text(encoding="utf-8").split("\n\n")
    assert opening.startswith(("This guide is for", "This tutorial is for"))
