"""Hydra: decentralized training on untrusted machines and data.

Use `create_job` to pay others to train a module, or `Swarm` to train from your own PyTorch loop with peers you trust.
`ExactTrainer` trains in one process, with the same bits on every machine.

Each package imports only from those below it:

    cli        the `hydra-node` program and the background node
    web        the dashboard, and the gateway through which browsers contribute
    roles      what a sponsor, a contributor and a trainer do
    swarm      training among peers who trust each other, without a chain
    devnet     local chains for development
    protocol   what roles and validators must agree on: jobs, campaigns and their results
    compute    exact arithmetic, traced graphs and optimizers
    allreduce  the fault-tolerant sum of the trainers' gradients
    datasets   reading, storing and sealing data
    batching   how a global batch is divided among unequal machines
    p2p        encrypted connections, peer discovery and block exchange
    ipfs       content-addressed storage and the bridge to Kubo
    chain      wallets, transactions, events and the contracts' bindings
    system     processes, memory and logging

To follow a paid job, read `cli.console.job_creation`, then `roles.trainer`, then `hydra_validator.audit`.
"""

import importlib
from typing import TYPE_CHECKING, Any

from hydra_node.system import extras

if TYPE_CHECKING:
    from hydra_node.cli.console.job_payment import PaymentOptions
    from hydra_node.compute.exact.seeding import seeded
    from hydra_node.compute.exact_trainer import ExactTrainer
    from hydra_node.compute.spec import AdamWSpec, SgdSpec
    from hydra_node.sponsoring import create_job, load_trained
    from hydra_node.swarm.huggingface import train
    from hydra_node.swarm.job import SwarmJob
    from hydra_node.swarm.member import Swarm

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
    "AdamWSpec": "compute.spec",
    "ExactTrainer": "compute.exact_trainer",
    "PaymentOptions": "cli.console.job_payment",
    "SgdSpec": "compute.spec",
    "Swarm": "swarm.member",
    "SwarmJob": "swarm.job",
    "create_job": "sponsoring",
    "load_trained": "sponsoring",
    "seeded": "compute.exact.seeding",
    "train": "swarm.huggingface",
}


def __getattr__(name: str) -> Any:
    # Imported lazily so that processes that do not train never import torch.
    if name in _MODULES:
        with extras.explained():
            return getattr(importlib.import_module(f"hydra_node.{_MODULES[name]}"), name)
    raise AttributeError(f"module 'hydra_node' has no attribute {name!r}")
