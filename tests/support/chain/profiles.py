"""The shipped deployment profiles, without a chain."""

import json
from dataclasses import fields

from hydra_node.chain.abi.artifacts import ARTIFACTS
from hydra_node.chain.bindings.structs import Limits


def limits_of(profile: str) -> Limits:
    """Return what `escrow.limits()` would under a profile."""
    parameters = json.loads((ARTIFACTS / "plan.json").read_text(encoding="utf-8"))["parameters"]
    return Limits(*(parameters[field.name][profile] for field in fields(Limits)))
