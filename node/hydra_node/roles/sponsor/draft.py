"""What every kind of model is reduced to before it is traced."""

from collections import Counter
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any

from torch import nn

from hydra_node.compute.data.feeds import Feed
from hydra_node.ipfs.ipld.cid import Cid
from hydra_node.roles.sponsor.packaging import Loss
from hydra_node.roles.sponsor.recipe import Recipe


@dataclass(frozen=True, kw_only=True)
class Draft:
    """A model with its loss, the stored data that it trains on, and its schedule.

    Attributes:
        module: The model with its initial weights, in the mode in which it trains.
        loss: The loss of each sample.
        dataset: CID of the preprocessed samples.
        feeds: The columns of `dataset` that `loss` reads.
        schedule: The spec fields that `options.schedule` returns.
        provenance: The fields of the spec's `provenance`.
        recipe: How export rebuilds the model.
        lengths: The number of samples of each length; empty without sequences.
        targets_per_sample: The mean number of labels or tokens over which a sample's loss is summed.
        files: Further files that export needs, such as a config and a tokenizer, by name.
    """

    module: nn.Module
    loss: Loss
    dataset: Cid
    feeds: Sequence[Feed]
    schedule: Mapping[str, Any]
    provenance: Mapping[str, Any]
    recipe: Recipe
    lengths: Counter[int] = field(default_factory=Counter)
    targets_per_sample: float = 1.0
    files: Mapping[str, bytes] = field(default_factory=dict)


def count_trainable(module: nn.Module) -> int:
    """Return the number of values in the parameters that require grad."""
    return sum(parameter.numel() for parameter in module.parameters() if parameter.requires_grad)
