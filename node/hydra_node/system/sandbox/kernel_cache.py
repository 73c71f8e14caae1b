"""Give a sandbox its own copy of compiled code. A compromised one could alter that, so no other process loads it."""

import shutil
from collections.abc import Iterable
from pathlib import Path
from typing import Any


def copy_kernels(kernels: Iterable[Any], cache: Path) -> None:
    """Copy the compiled code of Numba functions to a sandbox's NUMBA_CACHE_DIR `cache`, so that it need not compile.

    Raises OSError.
    """
    for kernel in kernels:
        from numba.core.caching import UserProvidedCacheLocator

        source = Path(kernel.py_func.__code__.co_filename)
        target = cache / UserProvidedCacheLocator.get_suitable_cache_subpath(str(source))
        target.mkdir(exist_ok=True)
        for file in Path(kernel.stats.cache_path).glob(f"{source.stem}.*{kernel.__name__}-*.nb[ic]"):
            shutil.copyfile(file, target / file.name)
