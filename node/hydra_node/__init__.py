"""Hydra: decentralized training on untrusted machines and data. Use `Swarm` to train from your own PyTorch loop."""

from typing import TYPE_CHECKING, Any

if TYPE_CHECKING:
    from hydra_node.training.api.swarm import Swarm, SwarmJob

__all__ = ["Swarm", "SwarmJob"]


def __getattr__(name: str) -> Any:
    # Imported lazily so that processes that do not train never import torch.
    if name in __all__:
        from hydra_node.training.api import swarm

        return getattr(swarm, name)
    raise AttributeError(f"module 'hydra_node' has no attribute {name!r}")
