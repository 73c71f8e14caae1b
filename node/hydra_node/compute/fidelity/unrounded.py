"""Run a graph in ordinary float32, without rounding the operands of its products to 12 bits."""

from collections.abc import Callable, Sequence

import torch
from torch import Tensor

from hydra_node.compute.exact.graph import Node, Operator
from hydra_node.compute.exact.reference import ReferenceExecutor

# Only the product matters to the result. The others are replaced because their definitions are slow.
_ORDINARY: dict[Operator, Callable[..., Tensor]] = {
    Operator.MATMUL: lambda left, right: left @ right.mT,
    Operator.SUM: lambda values: values.sum(-1, dtype=values.dtype),
    Operator.MAX: lambda values: values.amax(-1),
    Operator.MAXIMUM: torch.maximum,
    Operator.EXP: torch.exp,
    Operator.LOG: torch.log,
}


class UnroundedExecutor(ReferenceExecutor):
    """Computes the function that a graph describes as precisely as torch would. Its bits depend on the machine."""

    def _compute(self, node: Node, operands: Sequence[Tensor]) -> Tensor:
        if node.operator in _ORDINARY:
            return _ORDINARY[node.operator](*operands)
        return super()._compute(node, operands)
