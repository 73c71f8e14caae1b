"""Obtain a wallet's password from a file, the environment or a prompt.

It is never taken from the command line, which other users of the machine can see.
"""

import contextlib
import getpass
import os
import sys
from pathlib import Path
from typing import Any, NoReturn

from hydra_node.errors import HydraError
from hydra_node.system import terminal

PASSWORD_VARIABLE = "HYDRA_PASSWORD"  # noqa: S105  the name of a variable
PASSWORD_FILE_VARIABLE = "HYDRA_PASSWORD_FILE"  # noqa: S105  the name of a variable
MAX_PASSWORD = 1024

_withheld_variables: dict[str, str] = {}


class Password(str):
    """A password string that cannot be pickled and is hidden from `repr`, and thus from tracebacks that show locals."""

    __slots__ = ()

    def __repr__(self) -> str:
        return "Password(hidden)"

    def __reduce_ex__(self, protocol: Any) -> NoReturn:
        raise TypeError("cannot pickle a password")


def withhold_from_descendants() -> None:
    """Take HYDRA_PASSWORD out of the environment, so that no chain, browser or helper that is started inherits it.

    `read_password` still finds it in this process.
    """
    if PASSWORD_VARIABLE in os.environ:
        _withheld_variables[PASSWORD_VARIABLE] = Password(os.environ.pop(PASSWORD_VARIABLE))


def read_password(file: Path | None = None, *, prompt: str = "Wallet password: ", confirm: bool = False) -> Password:
    """Return a wallet's password from the first available of `file`, HYDRA_PASSWORD_FILE, HYDRA_PASSWORD and a prompt.

    The prompt asks twice with `confirm`. One trailing newline is stripped from a file, and the file `-` is standard
    input.

    Raises:
        HydraError: There is no source, the password is empty or too long, or the two entries differ.
    """
    environment = {**_withheld_variables, **os.environ}
    if file is None and environment.get(PASSWORD_FILE_VARIABLE):
        file = Path(environment[PASSWORD_FILE_VARIABLE])
    if file is not None:
        return _from_file(file)
    if environment.get(PASSWORD_VARIABLE):
        return _checked(Password(environment[PASSWORD_VARIABLE]), f"the variable {PASSWORD_VARIABLE}")
    if not terminal.can_prompt():
        raise HydraError(
            "no wallet password was provided and there is no terminal to prompt on",
            remedy=f"set {PASSWORD_FILE_VARIABLE} to a file that holds it, or {PASSWORD_VARIABLE}; "
            "in Python, pass password= to Client",
        )
    password = _checked(Password(getpass.getpass(prompt)), "the prompt")
    if confirm and getpass.getpass("Confirm password: ") != password:
        raise HydraError("the passwords do not match", remedy="try again")
    return password


def _from_file(path: Path) -> Password:
    try:
        with contextlib.nullcontext(sys.stdin.buffer) if path == Path("-") else path.open("rb") as file:
            raw = file.read(4 * MAX_PASSWORD + 2)
    except OSError as error:
        raise HydraError(f"the password file {path} cannot be read ({error.strerror})") from None
    try:
        text = Password(raw.decode(terminal.encoding_of(raw)))
    except UnicodeDecodeError:
        raise HydraError(f"the password file {path} is not UTF-8 text") from None
    return _checked(Password(text.removesuffix("\n").removesuffix("\r")), f"the file {path}")


def _checked(password: Password, source: str) -> Password:
    if not 0 < len(password) <= MAX_PASSWORD:
        raise HydraError(f"{source} did not provide a valid password", expected=f"1 to {MAX_PASSWORD} characters")
    return password
