"""Jobs on arbitrary torch modules."""

import copy

from torch import nn

from hydra_node.training.engine.compute import FlatModel
from hydra_node.training.tasks.builtin import BuiltinTask
from tests.support.validator.training_round import spec


def model_of(*layers: nn.Module, **changes: object) -> FlatModel:
    """Return a classifier made of `layers`, with their current weights; `changes` apply to its spec."""

    class CustomTask(BuiltinTask):
        def _build(self) -> nn.Module:
            return copy.deepcopy(nn.Sequential(*layers))

    return FlatModel(CustomTask(spec(**changes)))
