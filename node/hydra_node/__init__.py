"""Hydra: decentralized training on untrusted machines and data.

Use `create_job` to pay others to train a module, or `Swarm` to train from your own PyTorch loop with peers you trust.
`ExactTrainer` trains in one process, with the same bits on every machine.
"""

import importlib
from typing import TYPE_CHECKING, Any

if TYPE_CHECKING:
    from hydra_node.console.job_payment import PaymentOptions
    from hydra_node.exact.seeding import seeded
    from hydra_node.sponsoring import create_job, load_trained
    from hydra_node.training.api.exact import ExactTrainer
    from hydra_node.training.api.huggingface import train
    from hydra_node.training.api.job import SwarmJob
    from hydra_node.training.api.swarm import Swarm
    from hydra_node.training.config.spec import AdamWSpec, SgdSpec

__all__ = [
    "AdamWSpec",
    "ExactTrainer",
    "PaymentOptions",
    "SgdSpec",
    "Swarm",
    "SwarmJob",
    "create_job",
    "load_trained",
    "seeded",
    "train",
]
_MODULES = {
    "AdamWSpec": "training.config.spec",
    "ExactTrainer": "training.api.exact",
    "PaymentOptions": "console.job_payment",
    "SgdSpec": "training.config.spec",
    "Swarm": "training.api.swarm",
    "SwarmJob": "training.api.job",
    "create_job": "sponsoring",
    "load_trained": "sponsoring",
    "seeded": "exact.seeding",
    "train": "training.api.huggingface",
}


def __getattr__(name: str) -> Any:
    # Imported lazily so that processes that do not train never import torch.
    if name in _MODULES:
        return getattr(importlib.import_module(f"hydra_node.{_MODULES[name]}"), name)
    raise AttributeError(f"module 'hydra_node' has no attribute {name!r}")
