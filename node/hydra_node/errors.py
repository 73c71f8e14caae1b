"""`HydraError`, the base class of all errors that a user can act on, and the formatting of their messages."""

import re
from collections.abc import Mapping

_SHELL_WORD = r"""(?:'[^']*'|"[^"\\]*"|[^\s'"\\])++"""
# A user's quoted value and a whole command are matched first, so that the flags within them stay as they are.
_QUOTATION_OR_FLAG = re.compile(
    rf"""
    (?<!\w) (['"`]) (?:\\.|[^\\])*? \1
    | \b hydra-(?:node|validator) [ ] [^;\n]*
    | (?P<list>--(?:drop|use|skip-rows)) [ ] {_SHELL_WORD} (?:[ ] (?P=list) [ ] {_SHELL_WORD})* (?=[ ]to[ ])
    | (?<![^\s(]) (?P<flag>--[a-z][a-z-]*) (?![\w/-]|\.\w) (?:[ ] (?P<number>[0-9]++(?:\.[0-9]++)?+) (?![\w%:]|,[0-9]))?
    """,
    re.VERBOSE,
)


class HydraError(Exception):
    """The base class of all errors that a user can act on.

    `str(error)` is "{what}; expected {expected}; {remedy}", omitting empty parts. The CLI prints it and exits with
    status 2. Each argument is also available as an attribute. Write an option as its flag, such as "--max-length":
    `respell` translates it for a caller who uses Python or a job file.

    Args:
        what: What went wrong, including the offending value.
        expected: The expected value or condition, such as "an amount above 0 HYDRA".
        remedy: How to fix the problem, such as a command to run.
    """

    def __init__(self, what: str, *, expected: str = "", remedy: str = "") -> None:
        super().__init__(what)
        self.what = what
        self.expected = expected
        self.remedy = remedy
        self._with_flags: tuple[str, str, str] | None = None

    def respell(self, names: Mapping[str, str]) -> None:
        """Rewrite the command-line flags in this error's message with the names that the caller uses, such as in
        Python.

        `names` maps a flag, such as "--max-length", to that name, such as "max_length". A later call starts again from
        the original message.
        """
        self._with_flags = self._with_flags or (self.what, self.expected, self.remedy)
        self.what, self.expected, self.remedy = (respell_flags(part, names) for part in self._with_flags)

    def __str__(self) -> str:
        parts = [self.what]
        if self.expected:
            parts.append(f"expected {self.expected}")
        if self.remedy:
            parts.append(self.remedy)
        return printable("; ".join(parts))


def respell_flags(text: str, names: Mapping[str, str]) -> str:
    """Rewrite the command-line flags in a message as Python arguments or TOML keys: "--lora 0" becomes "`lora=0`".

    `names` maps each flag to rewrite to its new name. Flags in quoted values and in whole commands stay as they are.
    """

    def spell(found: re.Match[str]) -> str:
        if found["list"] in names:  # "--drop a --drop b" is one list in Python and in TOML
            words = re.findall(_SHELL_WORD, found[0])[1::2]
            unquoted = [re.sub(r"""(['"])(.*?)\1""", r"\2", word) for word in words]
            return f"`{names[found['list']]}={unquoted}`"
        if found["flag"] not in names:
            return found[0]
        name = names[found["flag"]]
        return f"`{name}={found['number']}`" if found["number"] else f"`{name}`"

    return _QUOTATION_OR_FLAG.sub(spell, text)


def printable(text: str) -> str:
    """Escape surrogates and control characters except tabs and newlines, so that text cannot control a terminal."""
    return re.sub(r"[\x00-\x08\x0b-\x1f\x7f-\x9f\ud800-\udfff]", lambda match: ascii(match[0])[1:-1], text)


class RefusedInputError(HydraError):
    """Some input is malformed or too large. The refusal follows from its bytes alone, so trying again cannot help."""


class UnsupportedModelError(HydraError):
    """A pretrained model cannot be loaded or used for the requested task."""


class InvalidOptionError(HydraError):
    """An option has an invalid value, or options contradict each other."""


class NewerFormatError(HydraError):
    """A later release of Hydra has written a stored file, which this release therefore neither reads nor changes."""

    @classmethod
    def of(cls, path: object) -> NewerFormatError:
        """Return the error for the file or folder at `path`."""
        return cls(f"a later release of Hydra has written {path}", remedy="install that release, or a newer one")
