"""Hydra: train a model together on machines and data that nobody has to trust.

`hydra_node.Swarm` and `hydra_node.SwarmJob` are for a PyTorch loop of one's own: see `hydra_node.training.api.swarm`.
"""

from typing import TYPE_CHECKING, Any

if TYPE_CHECKING:
    from hydra_node.training.api.swarm import Swarm, SwarmJob

__all__ = ["Swarm", "SwarmJob"]


def __getattr__(name: str) -> Any:
    # Later: whoever does not train never imports torch.
    if name in __all__:
        from hydra_node.training.api import swarm

        return getattr(swarm, name)
    raise AttributeError(f"module 'hydra_node' has no attribute {name!r}")
