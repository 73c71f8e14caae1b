"""Give a sandbox its own copy of compiled code. A compromised one could alter that, so no other process loads it."""

import shutil
from collections.abc import Iterable
from pathlib import Path
from typing import Any, NamedTuple


class CachedKernel(NamedTuple):
    """The files of a compiled Numba function: those that match `pattern` in `folder`, and their `subfolder` in a copy.

    A process that has only this can pass the function on to sandboxes, without loading Numba itself.
    """

    folder: str
    pattern: str
    subfolder: str


def locate(kernel: Any) -> CachedKernel:
    """Return where the code of a Numba function is cached."""
    from numba.core.caching import UserProvidedCacheLocator

    source = Path(kernel.py_func.__code__.co_filename)
    subfolder = UserProvidedCacheLocator.get_suitable_cache_subpath(str(source))
    return CachedKernel(kernel.stats.cache_path, f"{source.stem}.*{kernel.__name__}-*.nb[ic]", subfolder)


def copy_kernels(kernels: Iterable[Any], cache: Path) -> None:
    """Copy the compiled code of Numba functions to a sandbox's NUMBA_CACHE_DIR `cache`, so that it need not compile.

    Each of the `kernels` is a function or its `CachedKernel`. Raises OSError.
    """
    for kernel in kernels:
        cached = kernel if isinstance(kernel, CachedKernel) else locate(kernel)
        target = cache / cached.subfolder
        target.mkdir(exist_ok=True)
        for file in Path(cached.folder).glob(cached.pattern):
            shutil.copyfile(file, target / file.name)
