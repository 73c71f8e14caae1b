"""The optional dependencies of Hydra (pip "extras"), and the error that tells a user how to install one.

The base installation trains, contributes data, holds a wallet, runs a node and hosts a network. Other roles need an
extra from pyproject.toml. An entry point runs inside `explain_missing_imports`, which covers every import below it.
Code that would reach such an import only after it has spent tokens, or only in a child process, calls `require` first.
"""

import importlib.metadata
import importlib.util
import json
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from enum import StrEnum, auto
from pathlib import Path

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
        "fsspec",
        "jiwer",
        "onnx",
        "pandas",
        "peft",
        "sacrebleu",
        "scipy",
        "sentencepiece",
        "sklearn",
        "threadpoolctl",
    ),
    Extra.VALIDATOR: (*_MODELS, "anyascii", "av", "sklearn", "threadpoolctl"),
    Extra.GPU: ("pynvml", "pyopencl"),
}
"""The top-level Python modules that each group of optional dependencies installs on every system."""

_TOOL_INSTALLERS = {
    "uv-receipt.toml": "uv tool install --compile-bytecode --torch-backend cpu",
    "pipx_metadata.json": "pipx install --force",
}
"""The command of each installer of applications, by the file that the installer leaves in its environments."""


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
    return HydraError(f"this needs the Python module {module}, which is not installed", remedy=how_to_install(*extras))


def uninstall_command() -> str:
    """Return the command that removes this installation of Hydra, with the installer that has made it."""
    installers = (command for marker, command in _TOOL_INSTALLERS.items() if Path(sys.prefix, marker).exists())
    return f"{next(installers, 'pip').partition(' install')[0]} uninstall hydra-node"


def how_to_install(*extras: str) -> str:
    """Return the advice, such as "run: pipx install ...", that adds some `extras` to this installation of Hydra.

    The command uses the same installer and the same source as the installation did. It never gives only Hydra's name,
    because Hydra is not on PyPI, where that name could be a stranger's package.
    """
    installers = [command for marker, command in _TOOL_INSTALLERS.items() if Path(sys.prefix, marker).exists()]
    if not installers:
        return f'run in the Hydra checkout: pip install ".[{",".join(extras)}]"'
    # The installer has recorded the source as PEP 610 says.
    origin = json.loads(importlib.metadata.distribution("hydra-node").read_text("direct_url.json") or "{}")
    # The URL has lost its user and password, but its query may still hold a token.
    source = ("git+" if "vcs_info" in origin else "") + origin.get("url", "URL").partition("?")[0]
    if revision := origin.get("vcs_info", {}).get("requested_revision"):
        source += f"@{revision}"
    # These installers replace the whole environment, so the command must repeat the extras that it already has.
    names = sorted({*extras, *filter(installed, Extra)})
    # Left to itself, uv would take the newest Python, for which some libraries have no build.
    python = f" --python {sys.version_info.major}.{sys.version_info.minor}" * installers[0].startswith("uv")
    return f'run: {installers[0]}{python} "hydra-node[{",".join(names)}] @ {source}"'
