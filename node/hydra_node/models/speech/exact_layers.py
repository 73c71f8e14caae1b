"""Run the layers of an exported recognizer with the kernels that have trained them, to transcribe hours of speech.

On a processor without bfloat16, which most laptops have, torch needs these layers in float32. The kernels read them in
16 bits, which halves the memory, and multiply integers, which is faster.
"""

import functools
import threading
from typing import Any

import numpy as np
import torch
from torch import Tensor, nn
from transformers.modeling_outputs import BaseModelOutput

from hydra_node.compute.exact import backends, tracing
from hydra_node.models.speech.conformer import run_layers

_PADDING_STEP = 16  # frames. Each padded length is traced once
_KEPT_GRAPHS = 48


class ExactLayers(nn.Module):
    """Stands in for a `Wav2Vec2BertEncoder` with these frozen `layers`, for one clip. Threads may call it at once."""

    def __init__(self, layers: nn.ModuleList) -> None:
        super().__init__()
        self._weights = [tracing.state_arrays(layer)[1] for layer in layers]
        # All layers have the same graph.
        self._trace = functools.lru_cache(_KEPT_GRAPHS)(functools.partial(_trace_layer, layers[0]))
        self._tracing = threading.Lock()

    def forward(self, states: Tensor, **_unused: Any) -> BaseModelOutput:
        """Return the states after the last layer, given the `states` (1, frames, width) before the first."""
        frames = states.shape[1]
        values = np.pad(states.numpy(), ((0, 0), (0, -frames % _PADDING_STEP), (0, 0)))
        is_sound = (np.arange(values.shape[1])[None] < frames).astype(np.int32)
        with self._tracing:
            traced = self._trace(*values.shape[1:])
        for weights in self._weights:
            executor = backends.executor(weights | traced.constants, cache_weights=False)
            values = executor.run(traced.graph, {"batch/states": values, "batch/is_sound": is_sound})["states"]
        return BaseModelOutput(torch.from_numpy(values[:, :frames]))


def _trace_layer(layer: nn.Module, frames: int, width: int) -> tracing.Traced:
    batch = {"states": torch.zeros(1, frames, width), "is_sound": torch.ones(1, frames, dtype=torch.bool)}
    return tracing.trace_forward(
        layer, lambda module, given: {"states": run_layers([module], given["states"], given["is_sound"])}, batch
    )
