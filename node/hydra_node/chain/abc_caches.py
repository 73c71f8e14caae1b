"""Importing this module keeps a later or earlier import of pyarrow from turning bytes into a `Mapping` for good.

`ABCMeta` creates a class before it gives that its own cache. In between, pyarrow's `MapScalar` is a subclass of
`Mapping` that answers from the cache of `Sequence`. If another thread asks `isinstance(b"", Mapping)` at that moment,
`Mapping` remembers a yes, and web3.py fails on all bytes for the rest of the process.

Importing pyarrow before any thread would slow down every command. And pandas, scikit-learn and transformers import it
too, so the caches are cleared by an import hook instead of at each of Hydra's own imports.
"""

import collections.abc
import importlib
import sys
from collections.abc import Sequence
from importlib.machinery import ExtensionFileLoader, ModuleSpec, PathFinder
from types import ModuleType

_CORE = "pyarrow.lib"  # which defines the class


def _clear_caches() -> None:
    for name in collections.abc.__all__:
        getattr(collections.abc, name)._abc_caches_clear()


class _ClearingLoader(ExtensionFileLoader):
    def exec_module(self, module: ModuleType) -> None:
        super().exec_module(module)
        _clear_caches()


class _CoreFinder:
    def find_spec(self, name: str, path: Sequence[str] | None, target: ModuleType | None = None) -> ModuleSpec | None:
        spec = PathFinder.find_spec(name, path, target) if name == _CORE else None
        if spec and isinstance(spec.loader, ExtensionFileLoader):
            spec.loader = _ClearingLoader(name, spec.loader.path)
        return spec


sys.meta_path.insert(0, _CoreFinder())
if "pyarrow" in sys.modules:
    importlib.import_module(_CORE)  # waits for any thread that is in the middle of that import
    _clear_caches()
