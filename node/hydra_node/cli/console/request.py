"""The idempotency key of a command that escrows a reward (decision 0097)."""

import dataclasses
import hashlib
import json
from pathlib import Path
from typing import Annotated

import typer

from hydra_node.cli.console.node_options import NodeOptions

RequestIdOption = Annotated[
    str,
    typer.Option(
        "--request-id", metavar="NAME", help="Repeating a command resumes it. To escrow again, pass a new NAME."
    ),
]
_IGNORED = {"wait", "timeout", "yes", "as_json", "file", *(field.name for field in dataclasses.fields(NodeOptions))}


def request_key(context: typer.Context, *inputs: str, **more: object) -> str:
    """Return a digest of what the user asked for, which excludes all measurements and how the node runs.

    Args:
        context: The command's parameters. Those at their default are omitted, so that new options change no key.
        *inputs: The parameters that may name a file or folder, which then counts by its contents.
        **more: Parts of the request that are not parameters. Empty ones are omitted.
    """
    request = {name: part for name, part in more.items() if part}
    for parameter in (each for each in context.command.params if each.expose_value):
        name = str(parameter.name)
        value, default = (json.dumps(each, default=str) for each in (context.params[name], parameter.default))
        if name not in _IGNORED and value != default:
            request[name] = (name in inputs and _contents(Path(context.params[name]).expanduser())) or value
    return hashlib.sha256(json.dumps(request, sort_keys=True, default=str).encode()).hexdigest()


def _contents(path: Path) -> dict[str, str]:
    """Return the digests of the regular files at or below `path`, by relative name. Hidden files do not count."""
    names = (each.relative_to(path) for each in (path, *path.rglob("*")) if each.is_file())
    digests = {}
    for name in names:
        if not any(part.startswith(".") for part in name.parts):
            with (path / name).open("rb") as file:
                digests[name.as_posix()] = hashlib.file_digest(file, "sha256").hexdigest()
    return digests
