"""Which pretrained models may be run for a stranger.

A model's files are a program: a tokenizer can be random, crash its process or exhaust memory on one word, and no trial
can show that it never does. So validators run only models whose digest they know. See docs/decisions/0092.
"""

import hashlib
import os
from collections.abc import Mapping

from hydra_node.errors import UnsupportedModelError
from hydra_node.protocol.scoring_models.files import (
    IMAGE_ENCODER,
    LANGUAGE_MODEL,
    MULTILINGUAL_ENCODER,
    SAFETY_MODEL,
    TEXT_ENCODER,
)

VARIABLE = "HYDRA_TRUSTED_MODELS"
DEFAULTS = {
    IMAGE_ENCODER: "e2468a2845ff409809474c1ec1d48dd9361972601b95be19ca952a8d829ba199",
    TEXT_ENCODER: "a691c7ed4c489964861a0f4c41cf2586e3e517fefeb1267688f3d96133f9bab8",
    MULTILINGUAL_ENCODER: "20db5b516db964cb4a1590811a34add1a61a0ae808d8642a0ce990964e21e131",
    LANGUAGE_MODEL: "606b7ace45ac8a7d8035dbf85fc669cca14f758b9d97f18b002583010d8fcffa",
    SAFETY_MODEL: "de7d96aa6a52d1fba116e202fa5487159f33445bc8d43653a9f065ff85e0a717",
}
"""The digests of the default models in their roles."""


class UntrustedModelError(UnsupportedModelError):
    """A model is neither one of the defaults nor listed in `VARIABLE`."""


def require_trusted(files: Mapping[str, Mapping[str, bytes]]) -> None:
    """Raise UntrustedModelError unless every model is trusted in its role, given the contents of its files by role."""
    trusted = {*DEFAULTS.values(), *os.environ.get(VARIABLE, "").replace(",", " ").split()}
    for role, contents in files.items():
        hashes = " ".join(f"{name}={hashlib.sha256(contents[name]).hexdigest()}" for name in sorted(contents))
        if (digest := hashlib.sha256(f"{role} {hashes}".encode()).hexdigest()) not in trusted:
            raise UntrustedModelError(
                f"the campaign's {role} model is not a trusted one",
                remedy=f"the sponsor and the validators must add {digest} to {VARIABLE}",
            )
