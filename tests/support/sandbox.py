"""Functions that misbehave in a sandbox, and a way to plant them in the parsers that a sandbox runs.

Inputs that are known to break a parser are rejected beforehand. A planted flaw stands for the next unknown one.
"""

import faulthandler
import os
import pkgutil
import re
import time
from pathlib import Path

import numpy as np
from numpy.typing import NDArray

from hydra_node.errors import UnsupportedModelError
from hydra_node.system.sandbox import confinement
from tests.support.paths import ROOT

confinement.PACKAGES.add("tests")  # or no sandbox could import these functions

CONFIG_BOMB = {"model_type": "hiera", "embed_dim_multiplier": 10**4000 - 1, "depths": [1] * 200_000}
"""transformers raises the multiplier to the power of the number of depths, and holds the GIL meanwhile."""
Flaw = tuple[str, str, str]
"""A function's full name, a text in its arguments that triggers the flaw, and the function of this module to run."""


def hang() -> None:
    """Spin in C, without ever releasing the GIL."""
    re.match(r"(a+)+b", "a" * 100)


def hang_after_creating(path: str) -> None:
    Path(path).write_bytes(b"%d" % os.getpid())
    hang()


def exhaust_memory() -> None:
    hoard = [b"x" * 10**8 for _ in range(40)]  # finite, in case the limit fails
    hang()
    del hoard


def crash() -> None:
    faulthandler._sigsegv()  # type: ignore[attr-defined]  # on Windows, ctypes would turn the fault into an OSError


def fail_to_allocate() -> None:
    bytes(2**62)


def reject(what: str) -> None:
    print("a library's chatter", flush=True)
    raise UnsupportedModelError(what, remedy="choose another")


def lie_about_type() -> int:
    return "text"  # type: ignore[return-value]


def sleep(seconds: float) -> None:
    time.sleep(seconds)


def compute_for(seconds: float) -> None:
    deadline = os.times().user + seconds
    while os.times().user < deadline:
        sum(range(10_000))


def echo(arrays: dict[str, NDArray[np.float32]]) -> dict[str, NDArray[np.float32]]:
    return arrays


def process_id() -> int:
    return os.getpid()


def environment() -> dict[str, str]:
    return dict(os.environ)


def forget_job() -> None:
    """Drop what a new child would not have."""
    pkgutil.resolve_name("hydra_validator.audit.sandboxed:_load").cache_clear()


def crash_in(target: str) -> None:
    plant(target, "", "crash")


def plant(target: str, trigger: str, effect: str) -> None:
    """Give this process a `Flaw`."""
    owner, _, name = target.rpartition(".")
    original = pkgutil.resolve_name(target)

    def flawed(*arguments, **keywords):
        return globals()[effect]() if trigger in repr(arguments) else original(*arguments, **keywords)

    setattr(pkgutil.resolve_name(owner), name, flawed)


def sabotage(monkeypatch, folder: Path, *flaws: Flaw) -> None:
    """Plant flaws in every Python process that starts from now on, whether it is a sandbox or a validator."""
    for target, _, _ in flaws:
        pkgutil.resolve_name(target)  # Python ignores errors in sitecustomize, so a wrong name would plant nothing
    site = folder / "flaws"
    site.mkdir()
    lines = ["from tests.support.sandbox import plant", *(f"plant{flaw!r}" for flaw in flaws)]
    (site / "sitecustomize.py").write_text("\n".join(lines))
    monkeypatch.syspath_prepend(site)
    monkeypatch.setenv("PYTHONPATH", f"{site}{os.pathsep}{ROOT}", prepend=os.pathsep)
