"""Job files: the options of `job create`, written down in TOML.

    model = "distilbert/distilgpt2"
    max-length = 128

    [spec]
    codec = "int8"

Each key is turned into the command-line option of the same name, so it is checked like one.
The `[spec]` table replaces planned fields of the training spec.
"""

import difflib
import tomllib
from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass, fields
from pathlib import Path
from typing import Any, Self

from typer.core import TyperOption

from hydra_node.cli.console.node_options import NodeOptions
from hydra_node.errors import HydraError

MAX_FILE_BYTES = 64 * 1024
# A file may come from somebody else, so it chooses no wallet, chain or port, and cannot confirm its own spending.
_COMMAND_LINE_ONLY = ("yes", "file", "help_all", *(field.name for field in fields(NodeOptions)))


class InvalidJobFileError(HydraError):
    """A job file is unreadable, or has an unknown key or a value of the wrong kind."""


@dataclass(frozen=True)
class JobFile:
    """The contents of the job file at `path`: `options` by name, and the fields in its `spec` table."""

    path: Path
    options: Mapping[str, Any]
    spec: Mapping[str, Any]

    @classmethod
    def read(cls, path: Path) -> Self:
        """Parse a job file. Raises InvalidJobFileError."""
        try:
            with path.open("rb") as file:
                content = file.read(MAX_FILE_BYTES + 1)
        except OSError as error:
            raise InvalidJobFileError(f"cannot read {path} ({error.strerror})", remedy="check the path") from None
        if len(content) > MAX_FILE_BYTES:
            raise InvalidJobFileError(f"{path} is too large", expected=f"at most {MAX_FILE_BYTES:,} bytes of TOML")
        try:
            text = content.decode("utf-8-sig")
            options = tomllib.loads(text, parse_float=str)  # amounts must keep all their digits
            spec = tomllib.loads(text).get("spec", {})
        except (ValueError, RecursionError) as error:
            raise InvalidJobFileError(f"{path} is not valid TOML ({error})", remedy="correct the file") from None
        if not isinstance(spec, dict):
            raise InvalidJobFileError(f"invalid spec in {path}", expected="a [spec] table")
        options.pop("spec", None)
        return cls(path, options, spec)

    def arguments(self, known: Sequence[TyperOption], given: Collection[str]) -> list[str]:
        """Return the file's options as command-line arguments.

        Args:
            known: The command's options.
            given: Names of the parameters that the command line sets. The file's values for them are left out.

        Raises:
            InvalidJobFileError: A key names no option, or a value is of the wrong kind.
        """
        by_key = {option.opts[0].removeprefix("--"): option for option in known}
        arguments = []
        for key, value in self.options.items():
            self._check_key(key, by_key)
            option = by_key[key]
            if option.name in given:
                continue
            if option.is_flag:
                arguments += self._flag(key, option, value)
            else:
                arguments += self._values(key, option, value)
        return arguments

    def _check_key(self, key: str, known: Mapping[str, TyperOption]) -> None:
        if key in known and known[key].name in _COMMAND_LINE_ONLY:
            raise InvalidJobFileError(f"{self.path} cannot set {key}", remedy=f"pass --{key} on the command line")
        if key not in known:
            similar = difflib.get_close_matches(key, known, n=1)
            raise InvalidJobFileError(
                f"unknown key {key[:80]!r} in {self.path}",
                expected=f"an option's name, such as {similar[0] if similar else 'model'}",
                remedy="see: hydra-node job create --help-all",
            )

    def _flag(self, key: str, option: TyperOption, value: Any) -> list[str]:
        if not isinstance(value, bool):
            raise InvalidJobFileError(f"invalid {key} in {self.path}", expected="true or false")
        spellings = option.opts if value else option.secondary_opts
        return spellings[:1]

    def _values(self, key: str, option: TyperOption, value: Any) -> list[str]:
        values = value if option.multiple and isinstance(value, list) else [value]
        if any(type(each) not in (str, int) for each in values):
            raise InvalidJobFileError(f"invalid {key} in {self.path}", expected="a text or a number")
        return [f"--{key}={each}" for each in values]
