"""Job files: the fields of a `JobRequest`, written down in TOML.

    model = "distilbert/distilgpt2"
    max-length = 128

    [spec]
    codec = "int8"

Every option of a job is a key, and only the common ones are also flags of `job create`. The `[spec]` table replaces
planned fields of the training spec.

The code that plans a job does not know how it was asked, so its messages write every option as a flag. `JobFile`
rewrites them, so that they name what the user can type.
"""

import difflib
import tomllib
from collections.abc import Mapping
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from msgspec import structs

from hydra_node.errors import HydraError, respell_flags
from hydra_node.events import Event, Listener, Note
from hydra_node.system import terminal
from hydra_node.system.options import Option

MAX_FILE_BYTES = 64 * 1024


@dataclass
class JobFile:
    """Reads a job's options from a TOML file, and rewrites messages so that they name the file's keys instead of flags.

    One instance serves one run of a command.

    Attributes:
        options: The options that a file can set, by key.
        flagless: The keys for which the command has no flag.
        path: The file that the user gave, if any.
        used: The keys whose values `merge` has taken from the file.
        is_explained: Whether `report` has already told the user how to set a key.
    """

    options: Mapping[str, Option]
    flagless: frozenset[str]
    path: Path | None = None
    used: frozenset[str] = frozenset()
    is_explained: bool = False

    def merge(self, flags: Mapping[str, Any], report: Listener) -> dict[str, Any]:
        """Read the file, and return its values combined with those of the command line's `flags`, by field name.

        If both set an option, the flag wins, and `report` gets a note about that.

        Raises:
            HydraError: The file cannot be read, or has an unknown key or an invalid value.
        """
        if self.path is None:
            return dict(flags)
        written, spec = _read(self.path)
        values: dict[str, Any] = {"spec": spec}
        for key, value in written.items():
            option = self._option(key)
            if option.name in flags:
                report(Note(f"{option.flag} replaces the value in {self.path}"))
            else:
                self.used |= {key}
                values[option.name] = _parse(option, value)
        return values | dict(flags)

    def respell_error(self, error: HydraError) -> None:
        """Edit an error's message in place, so that it names each option in the way in which the user sets that option.

        Errors write every option as a flag, such as `--max-length`. If the option came from the job's TOML file, or if
        the command has no such flag, the flag is replaced by the file's key, such as `max-length`. The file's path, or
        advice on how to set the key, is added where it applies.
        """
        error.respell({f"--{key}": key for key in self.used | self.flagless})
        text = str(error)
        if any(_names(text, key) for key in self.used):
            error.what = f"{self.path}: {error.what}"
        if advice := self._advice(text):
            error.remedy = f"{error.remedy}; {advice}".removeprefix("; ")

    def report(self, event: Event, listener: Listener) -> None:
        """Pass an event to `listener`, after rewriting the options in its message that this command has no flag for.

        Messages write every option as a flag, such as `--max-length`. An option that can only be set in the job's TOML
        file is replaced by its key there, such as `max-length`. The first such message is followed by a note on how to
        set the key.
        """
        message = respell_flags(event.message, {f"--{key}": key for key in self.flagless})
        listener(structs.replace(event, message=message))
        if not self.is_explained and (advice := self._advice(message)):
            self.is_explained = True
            listener(Note(advice))

    def how_to_set(self, key: str) -> str:
        """Return a sentence that tells the user how to write `key` into a TOML file, and how to pass that file."""
        option = self.options[key]
        value = {bool: "true", int: "NUMBER", float: "NUMBER"}.get(option.kind, '"..."')
        if option.is_sequence:
            value = f"[{value}]"
        return f"to set `{key}`, write {key} = {value} in a TOML file, and pass that file with --file"

    def _advice(self, text: str) -> str:
        """Return how to set the first key in `text` that has no flag and is not in the file, or else ""."""
        named = [key for key in self.flagless - self.used if _names(text, key)]
        return self.how_to_set(min(named, key=lambda key: text.index(f"`{key}"))) if named else ""

    def _option(self, key: str) -> Option:
        if key in self.options:
            return self.options[key]
        # A file may come from somebody else. It only describes the job, so it chooses no wallet, chain or path to
        # write, and can confirm neither its own spending nor the publication of personal data.
        similar = difflib.get_close_matches(key, self.options, n=1) or ["model"]
        raise HydraError(
            f"{self.path} cannot set {key[:80]!r}",
            expected=f"a key that describes the job, such as {similar[0]}",
            remedy="docs/reference/job-file.md lists the keys; others belong under [spec] or on the command line",
        )


def _names(text: str, key: str) -> bool:
    """Return whether a message mentions a key of the job file."""
    return f"`{key}`" in text or f"`{key}=" in text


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


def _parse(option: Option, value: Any) -> Any:
    """Parse one value of a job file by the rules for command-line flags. Raises HydraError if it is invalid."""
    if option.kind is bool:
        if not isinstance(value, bool):
            raise HydraError(f"invalid {option.flag}", expected="true or false")
        return value
    values = value if option.takes_several and isinstance(value, list) else [value]
    if any(type(each) not in (str, int) for each in values):
        raise HydraError(f"invalid {option.flag}", expected="a text or a number")
    parsed = [option.parse(str(each)) for each in values]
    return parsed if option.takes_several else parsed[0]
