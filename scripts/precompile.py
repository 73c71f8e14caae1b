"""Compile the kernels, and the modules that Hydra's roles import, into their caches.

Compiling every installed module would take minutes, and most are never imported. Compiling none would make all
processes of a first run compile the same ones at once, and a sandbox, which cannot write caches, at every start.
"""

import compileall
import gc
import importlib
from concurrent.futures import ProcessPoolExecutor

SOURCES = ("node", "validator")
MODULES = (
    "hydra_node.chain.embedded.evm",
    "hydra_validator.cli",
    "hydra_validator.scoring.item_scorer",
    "torch._dynamo",
)


def compile_kernels() -> None:
    from hydra_node.compute.engine import precompile
    from hydra_validator.scoring import linalg

    precompile.compile_kernels()
    linalg.compile_kernels()


def compile_modules() -> None:
    for folder in SOURCES:
        compileall.compile_dir(folder, quiet=1)
    for name in MODULES:
        importlib.import_module(name)


if __name__ == "__main__":
    gc.disable()  # importing and compiling leave little garbage, but trigger many collections
    with ProcessPoolExecutor(max_workers=1) as pool:
        kernels = pool.submit(compile_kernels)
        compile_modules()
        kernels.result()
