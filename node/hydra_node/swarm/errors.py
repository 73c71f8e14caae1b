"""The errors that `Swarm` raises for a user's training loop, mostly where the result would differ from PyTorch's."""

from hydra_node.errors import HydraError


class CallOrderError(HydraError):
    """`Swarm.step` was not called exactly once after each batch, or with other objects than before."""


class UnsupportedLoopError(HydraError):
    """The user's model, optimizer, data or training loop does something that cannot be reproduced across machines."""


class SetupMismatchError(HydraError):
    """The processes that should train together differ in their job settings, model, optimizer or data."""


class InvalidSwarmJobError(HydraError):
    """A field of a `SwarmJob` is out of range."""


class TrainingInterruptedError(HydraError):
    """The training state cannot be copied, because the loop was interrupted while it applied a step."""
