"""Text that passes between Hydra and the user's shell: standard streams, arguments, commands and hand-made files."""

import codecs
import errno
import io
import os
import re
import shlex  # noqa: TID251  the only place that may assume a POSIX shell
import sys
from collections.abc import Iterable
from pathlib import Path
from typing import Any

_PLAIN_ON_WINDOWS = re.compile(r"[\w+=:./\\-]+")
# What PowerShell or cmd acts on even between double quotes, or what ends them. No way of escaping it suits both.
_ACTIVE_ON_WINDOWS = re.compile(r'[$`"\u201c-\u201e\r\n]|%(?!\Z)|\\\Z')
_BYTE_ORDER_MARKS = {
    "utf-32": (codecs.BOM_UTF32_LE, codecs.BOM_UTF32_BE),  # first, since one of its marks starts like one of UTF-16
    "utf-16": (codecs.BOM_UTF16_LE, codecs.BOM_UTF16_BE),
    "utf-8-sig": (codecs.BOM_UTF8,),
}


class _WindowsPipe(io.FileIO):
    """Windows reports a pipe without a reader as an invalid argument. Typer and Rich end quietly only on EPIPE."""

    def write(self, data: Any, /) -> int:
        try:
            return super().write(data)
        except OSError as error:
            if error.errno == errno.EINVAL:
                raise BrokenPipeError(errno.EPIPE, os.strerror(errno.EPIPE)) from error
            raise


def prepare_streams() -> None:
    """Configure standard output and error so that printing cannot fail on a character, or for lack of a console."""
    if sys.platform == "win32" and sys.stdout is sys.__stdout__ and sys.stdout and not sys.stdout.isatty():
        pipe = _WindowsPipe(sys.stdout.fileno(), "w", closefd=False)
        sys.stdout = io.TextIOWrapper(io.BufferedWriter(pipe), encoding="utf-8", line_buffering=True)
    for name in ("stdout", "stderr"):
        stream = getattr(sys, name)
        if stream is None:  # pythonw.exe
            setattr(sys, name, Path(os.devnull).open("w", encoding="utf-8"))  # noqa: SIM115  for the process's life
        elif isinstance(stream, io.TextIOWrapper):
            # Windows gives pipes and files a legacy code page, but JSON and logs are read as UTF-8.
            encoding = "utf-8" if sys.platform == "win32" else stream.encoding
            stream.reconfigure(encoding=encoding, errors="backslashreplace")


def can_prompt() -> bool:
    """Return whether standard input is a terminal, at which somebody could answer."""
    if sys.stdin is None or not sys.stdin.isatty():
        return False
    if sys.platform == "win32" and isinstance(sys.stdin, io.TextIOWrapper):
        # NUL also claims to be a terminal, but Python opens it as a plain file.
        return not isinstance(getattr(sys.stdin.buffer, "raw", None), io.FileIO)
    return True


def arguments() -> list[str]:
    """Return the command-line arguments of this program, with a leading `~/` expanded on Windows, whose shells do not.

    Left to itself, Typer would also expand wildcards and variables there, even in a quoted title.
    """
    if sys.platform != "win32":
        return sys.argv[1:]
    return [str(Path(each).expanduser()) if each.startswith(("~/", "~\\")) else each for each in sys.argv[1:]]


def quote(argument: str | Path) -> str:
    """Quote one argument for a command that is shown to the user, as the shell of this system needs it.

    On Windows, only double quotes suit both cmd and PowerShell. A character that could still run a command there is
    spelled out, as in "<U+0024>", because it may come from a stranger's data.
    """
    text = str(argument)
    if sys.platform != "win32":
        return shlex.quote(text)
    if _PLAIN_ON_WINDOWS.fullmatch(text):
        return text
    text = _ACTIVE_ON_WINDOWS.sub(lambda found: f"<U+{ord(found[0]):04X}>", text)
    return f'"{text}"'


def shell_command(command: Iterable[str | Path]) -> str:
    """Join a command's arguments into one quoted line for the user to read and copy. Never pass it to a shell."""
    return " ".join(map(quote, command))


def encoding_of(data: bytes, given: str = "") -> str:
    """Return the name of the codec for decoding a text file that the user made, given its first bytes.

    A byte order mark decides, and the codec removes it. Windows PowerShell's `>` writes UTF-16, and some editors put a
    mark before UTF-8. A file without a mark is in the encoding that the user has `given`, or else in UTF-8.
    """
    return next((name for name, marks in _BYTE_ORDER_MARKS.items() if data.startswith(marks)), given or "utf-8-sig")


def format_number(value: float, sign: str = "-") -> str:
    """Format a measurement for display with about four significant digits, such as "0.1235" or "12,346".

    Large numbers, such as prices, get no exponent. With `sign="+"`, a positive number has a plus sign.
    """
    return f"{value:{sign},.0f}" if 1000 <= abs(value) < 1e15 else f"{value:{sign}.4g}"


def pluralize(count: int, noun: str) -> str:
    """Format a count with its noun: "1 item", "2 items"."""
    return f"{count} {noun}" if count == 1 else f"{count} {noun}s"


def preview_text(text: str, limit: int) -> str:
    """Return an untrusted text as one printable line, shortened to about `limit` characters.

    Control characters are escaped, so that they cannot act on a terminal. A long text loses its middle.
    """
    escaped = "".join(each if each.isprintable() else repr(each)[1:-1] for each in text)
    if len(escaped) <= limit:
        return escaped
    return f"{escaped[: limit // 2]} ... {escaped[-limit // 2 :]}"
