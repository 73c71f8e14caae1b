"""The optional dependencies of Hydra (pip "extras"), and the error that tells a user how to install one.

The base installation trains, contributes data, holds a wallet, runs a node and hosts a network. Other roles need an
extra from pyproject.toml. An entry point runs inside `explain_missing_imports`, which covers every import below it.
Code that would reach such an import only after it has spent tokens, or only in a child process, calls `require` first.
"""

import importlib.util
from collections.abc import Iterator
from contextlib import contextmanager
from enum import StrEnum, auto

from hydra_node.errors import HydraError


class Extra(StrEnum):
    """A group of optional dependencies in pyproject.toml, as in `pip install ".[sponsor]"`.

    If a missing library belongs to several groups, the error message suggests the group that is listed first here.
    """

    AUDIO = auto()
    SPONSOR = auto()
    VALIDATOR = auto()
    GPU = auto()


_MODELS = ("torch", "transformers", "tokenizers", "huggingface_hub")
MODULES = {
    Extra.AUDIO: ("av",),
    Extra.SPONSOR: (
        *_MODELS,
        "av",
        "jiwer",
        "pandas",
        "peft",
        "scipy",
        "sentencepiece",
        "sklearn",
        "threadpoolctl",
    ),
    Extra.VALIDATOR: (*_MODELS, "anyascii", "av", "sklearn", "threadpoolctl"),
    Extra.GPU: ("pyopencl",),
}
"""The top-level Python modules that each group of optional dependencies installs."""


def installed(extra: Extra | str) -> bool:
    """Return whether all libraries of a group of optional dependencies are installed, without importing any."""
    return not _missing(Extra(extra))


def require(*extras: Extra | str) -> None:
    """Check that groups of optional dependencies (pip extras) are installed, without importing their libraries.

    Raises:
        HydraError: One is not. The remedy is a single command that installs all that are missing.
    """
    lacking = [Extra(extra) for extra in extras if not installed(extra)]
    if lacking:
        raise _error(_missing(lacking[0])[0], lacking)


@contextmanager
def explain_missing_imports() -> Iterator[None]:
    """Turn a failed import of an optional dependency inside the block into a HydraError that says how to install it."""
    try:
        yield
    except ModuleNotFoundError as error:
        # A missing submodule, such as "torch.x", has its full name here. Installing the extra would not cure that.
        for extra in Extra:
            if error.name in MODULES[extra]:
                raise _error(error.name, [extra]) from error
        raise


def _missing(extra: Extra) -> list[str]:
    specs = {module: importlib.util.find_spec(module) for module in MODULES[extra]}
    # A plain folder, such as ./datasets beside a notebook, is found as a package that has no origin.
    return [module for module, spec in specs.items() if spec is None or spec.origin is None]


def _error(module: str, extras: list[Extra]) -> HydraError:
    # Hydra is not on PyPI, where its name could be a stranger's package, so the command names the directory.
    return HydraError(
        f"this needs the Python module {module}, which is not installed",
        remedy=f'in the Hydra checkout, run: pip install ".[{",".join(extras)}]"',
    )
