"""Per-sample cross-entropy losses, with the counts from which a job's accuracy is computed."""

from torch import Tensor
from torch.nn import functional

IGNORE_INDEX = -100
"""The label of a token that does not count toward the loss."""


def classification_loss(logits: Tensor, labels: Tensor) -> dict[str, Tensor]:
    """Return the `loss` (B,) in nats of `logits` (B, classes) for `labels` (B,), and which are `correct` (B,)."""
    return {
        "loss": functional.cross_entropy(logits, labels, reduction="none"),
        "correct": (logits.argmax(dim=1) == labels).float(),
    }


def token_loss(logits: Tensor, labels: Tensor) -> dict[str, Tensor]:
    """Sum the cross-entropy over each sample's tokens, skipping labels equal to IGNORE_INDEX.

    Args:
        logits: Shape (B, length, vocabulary).
        labels: Shape (B, length).

    Returns:
        The `loss` in nats, the number of `correct` predictions and the number of `targets`, each of shape (B,).
    """
    losses = functional.cross_entropy(
        logits.flatten(0, 1), labels.flatten(), reduction="none", ignore_index=IGNORE_INDEX
    )
    return {
        "loss": losses.view_as(labels).sum(dim=1),
        "correct": (logits.argmax(dim=2) == labels).float().sum(dim=1),
        "targets": (labels != IGNORE_INDEX).float().sum(dim=1),
    }
