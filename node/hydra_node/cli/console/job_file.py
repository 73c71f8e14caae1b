"""Job files: the fields of a `JobRequest`, written down in TOML.

    model = "distilbert/distilgpt2"
    max-length = 128

    [spec]
    codec = "int8"

Each key becomes the default of the command-line option of the same name, so it is checked like one.
The `[spec]` table replaces planned fields of the training spec.
"""

import difflib
import tomllib
from pathlib import Path
from typing import Any

import typer
from typer.core import TyperOption

from hydra_node.cli.console.flags import FlagsOf
from hydra_node.errors import HydraError
from hydra_node.roles.sponsor.jobs.request import JobRequest
from hydra_node.system import terminal

SPEC_OVERRIDES = "hydra.spec_overrides"  # the key of the `[spec]` table in the context's `meta`
MAX_FILE_BYTES = 64 * 1024


def apply(context: typer.Context, path: Path | None) -> Path | None:
    """Make a file's values the command's defaults, as an eager option's callback. Raises HydraError."""
    if path is None or context.resilient_parsing:
        return path
    values, context.meta[SPEC_OVERRIDES] = _read(path)
    known = {each.opts[0].removeprefix("--"): each for each in context.command.params if isinstance(each, TyperOption)}
    # A file may come from somebody else. It only describes the job, so it chooses no wallet, chain or path to write,
    # and cannot confirm its own spending.
    allowed = {each.name for each in FlagsOf(JobRequest).options() if each.style.in_file}
    context.default_map = {}
    for key, value in values.items():
        if key not in known:
            similar = difflib.get_close_matches(key, known, n=1) or ["model"]
            raise HydraError(
                f"unknown key {key[:80]!r} in {path}",
                expected=f"an option's name, such as {similar[0]}",
                remedy="see: hydra-node job create --help-all",
            )
        name = str(known[key].name)
        if name not in allowed:
            raise HydraError(f"{path} cannot set {key}", remedy=f"pass --{key} on the command line")
        context.default_map[name] = _as_typed(known[key], value, f"invalid {key} in {path}")
    return path


def overridden_keys(context: typer.Context) -> list[str]:
    """Return the keys of the job file whose options were also given on the command line."""
    keys = []
    for option in context.command.params:
        source = context.get_parameter_source(str(option.name))
        if option.name in (context.default_map or {}) and source is not None and source.name == "COMMANDLINE":
            keys.append(option.opts[0].removeprefix("--"))
    return keys


def _read(path: Path) -> tuple[dict[str, Any], dict[str, Any]]:
    """Return a file's options and its `[spec]` table."""
    try:
        with path.open("rb") as file:
            content = file.read(MAX_FILE_BYTES + 1)
    except OSError as error:
        raise HydraError(f"cannot read {path} ({error.strerror})", remedy="check the path") from None
    if len(content) > MAX_FILE_BYTES:
        raise HydraError(f"{path} is too large", expected=f"at most {MAX_FILE_BYTES:,} bytes of TOML")
    try:
        text = content.decode(terminal.encoding_of(content))
        options = tomllib.loads(text, parse_float=str)  # amounts must keep all their digits
        spec = tomllib.loads(text).get("spec", {})
    except (ValueError, RecursionError) as error:
        raise HydraError(f"{path} is not valid TOML ({error})", remedy="correct the file") from None
    if not isinstance(spec, dict):
        raise HydraError(f"invalid spec in {path}", expected="a [spec] table")
    options.pop("spec", None)
    return options, spec


def _as_typed(option: TyperOption, value: Any, problem: str) -> bool | str | list[str]:
    """Return a value as if it had been typed on the command line."""
    if option.is_flag:
        if not isinstance(value, bool):
            raise HydraError(problem, expected="true or false")
        return value
    values = value if option.multiple and isinstance(value, list) else [value]
    if any(type(each) not in (str, int) for each in values):
        raise HydraError(problem, expected="a text or a number")
    return [str(each) for each in values] if option.multiple else str(value)
