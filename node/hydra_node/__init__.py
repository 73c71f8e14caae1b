"""Hydra: decentralized training on untrusted machines and data. Use `Swarm` to train from your own PyTorch loop."""

import importlib
from typing import TYPE_CHECKING, Any

if TYPE_CHECKING:
    from hydra_node.training.api.huggingface import train
    from hydra_node.training.api.job import SwarmJob
    from hydra_node.training.api.swarm import Swarm

__all__ = ["Swarm", "SwarmJob", "train"]
_MODULES = {"Swarm": "swarm", "SwarmJob": "job", "train": "huggingface"}


def __getattr__(name: str) -> Any:
    # Imported lazily so that processes that do not train never import torch.
    if name in _MODULES:
        return getattr(importlib.import_module(f"hydra_node.training.api.{_MODULES[name]}"), name)
    raise AttributeError(f"module 'hydra_node' has no attribute {name!r}")
