"""Give a model that was built on torch's meta device weights that can be traced and counted, but take no memory.

They are views of a buffer of zeros that is hardly written to, for which the system provides no pages. The frozen ones
overlap, so even the address space is only that of the largest.
"""

from collections.abc import Set

import numpy as np
import torch
from torch import Tensor, nn

_OFFSET = 16  # elements between overlapping weights, since a trace tells tensors apart by their addresses
_MARK = 0.1  # which 16 bits cannot hold, so that a float32 placeholder is counted as float32


def fill(model: nn.Module, frozen: Set[nn.Parameter], dtype: torch.dtype) -> None:
    """Replace each tensor of a model on the meta device by a placeholder. Tied weights stay tied.

    Args:
        model: The model, which is modified in place.
        frozen: The parameters that will not be trained.
        dtype: The type in which the matrices among those are published. All other floats become float32.
    """
    matrices = [each for each in model.parameters() if each in frozen and each.dim() > 1]
    buffer = _zeros(_OFFSET * len(matrices) + max((each.numel() for each in matrices), default=1), dtype)
    views: dict[Tensor, Tensor] = {
        each: buffer[_OFFSET * number :][: each.numel()] for number, each in enumerate(matrices)
    }

    replaced: dict[Tensor, Tensor] = {}
    for tensor in (*model.parameters(), *model.buffers()):
        own_type = torch.float32 if tensor.is_floating_point() else tensor.dtype
        values = (views[tensor] if tensor in views else _zeros(tensor.numel(), own_type)).view(tensor.shape)
        if tensor.dim() > 1 and tensor.is_floating_point():
            values.view(-1)[:1] = _MARK
        replaced[tensor] = nn.Parameter(values, tensor.requires_grad) if isinstance(tensor, nn.Parameter) else values
    for layer in model.modules():
        own = (layer.named_parameters, layer.named_buffers)
        for name, tensor in [each for named in own for each in named(recurse=False, remove_duplicate=False)]:
            setattr(layer, name, replaced[tensor])


def _zeros(size: int, dtype: torch.dtype) -> Tensor:
    """Unlike torch, NumPy does not write its zeros."""
    return torch.from_numpy(np.zeros(max(1, size) * dtype.itemsize, np.uint8)).view(dtype)[:size]
