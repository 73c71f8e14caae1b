"""MkDocs hook that generates the CLI reference."""

import re

import typer
from typer.cli import get_docs_for_click

from hydra_node.cli.main import app as node
from hydra_validator.cli import app as validator


def on_page_markdown(markdown, page, **_):
    """Append the help of every command to the CLI reference."""
    if page.file.src_uri != "reference/cli.md":
        return markdown
    for name, app in {"hydra-node": node, "hydra-validator": validator}.items():
        command = typer.main.get_command(app)
        markdown += "\n" + get_docs_for_click(obj=command, ctx=typer.Context(command), name=name, indent=1)
    return re.sub(r"^Example: (.+)$", r"**Example**: `\1`", markdown, flags=re.MULTILINE)
