"""Compile the Numba kernels that a campaign's sandboxes need, in a process that then ends.

A sandbox cannot write to Numba's cache, so it gets a copy. The validator itself runs no kernel, and would hold Numba's
100 MB for as long as it runs.
"""

import json
import subprocess
import sys
from functools import cache

from hydra_node.compute.engine import precompile
from hydra_node.system.processes import python_command
from hydra_node.system.sandbox.kernel_cache import CachedKernel, locate


@cache
def compile_kernels(modality: str, is_picture: bool, has_models: bool) -> list[CachedKernel]:
    """Compile only what a campaign needs. After an installation, the rest would delay it by half a minute. Blocking."""
    needs = {"graphs": has_models or is_picture or modality == "audio", "photos": is_picture}
    needs["sound"] = modality == "audio" and not is_picture
    command = python_command("-m", __name__, *(name for name, is_needed in needs.items() if is_needed))
    # In a session of its own, so that Ctrl-C stops the validator without a traceback from here.
    done = subprocess.run(  # noqa: S603  a fixed command
        command, stdin=subprocess.DEVNULL, stdout=subprocess.PIPE, check=True, start_new_session=True
    )
    return [CachedKernel(*each) for each in json.loads(done.stdout.splitlines()[-1])]


def _compile(needs: list[str]) -> list[CachedKernel]:
    from hydra_validator.scoring import linalg

    kernels = linalg.compile_kernels()
    if "graphs" in needs:
        kernels += precompile.compile_kernels()
    if "photos" in needs:
        from hydra_validator.scoring import photo_alignment

        kernels += photo_alignment.compile_kernels()
    if "sound" in needs:
        from hydra_validator.scoring.sound import fingerprints

        kernels += fingerprints.compile_kernels()
    return list(map(locate, kernels))


if __name__ == "__main__":
    sys.stdout.write(json.dumps(_compile(sys.argv[1:])) + "\n")
