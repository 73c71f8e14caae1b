"""Errors of a user's training loop. Each names a habit that would make the result differ from plain PyTorch."""

from hydra_node.errors import HydraError


class CallOrderError(HydraError):
    """`Swarm.step` was not called exactly once after each batch, or with other objects than before."""


class UnsupportedLoopError(HydraError):
    """The model, optimizer, data or loop does something that a swarm cannot reproduce."""


class SetupMismatchError(HydraError):
    """Members differ in their job, model, optimizer or data."""


class InvalidSwarmJobError(HydraError):
    """A field of a `SwarmJob` is out of range."""


class TrainingInterruptedError(HydraError):
    """The training loop was interrupted in the middle of a step."""
