"""Run the layers of an exported recognizer with the kernels that have trained them, to evaluate and to transcribe.

On a processor without bfloat16, which most laptops have, torch needs these layers in float32. The kernels read them in
16 bits, which halves the memory, and multiply integers, which is faster.
"""

import functools
import threading
from collections.abc import Callable, Iterable
from typing import Any

import numpy as np
import torch
from torch import Tensor, nn
from transformers.modeling_outputs import BaseModelOutput

from hydra_node.compute.exact import backends, devices, tracing
from hydra_node.compute.exact.execution import CPU, DeviceError, Executor
from hydra_node.compute.exact.graph import Array
from hydra_node.compute.exact.guard import CardFault
from hydra_node.models.speech.conformer import run_layers

_PADDING_STEP = 16  # frames. Each padded length is traced once
_KEPT_GRAPHS = 48


class ExactLayers(nn.Module):
    """Stands in for a `Wav2Vec2BertEncoder` with these frozen `layers`, for one clip. Threads may call it at once.

    On the CPU, a call uses as many threads as torch does in the calling thread. With the `device` "auto", the first
    clips run on the CPU, until they have taken about as long as compiling a GPU's kernels would. The CPU takes over
    from a card that fails.
    """

    def __init__(self, layers: nn.ModuleList, device: str = CPU) -> None:
        super().__init__()
        self._weights = [tracing.state_arrays(layer)[1] for layer in layers]
        # All layers have the same graph.
        self._trace = functools.lru_cache(_KEPT_GRAPHS)(functools.partial(_trace_layer, layers[0]))
        self._tracing = threading.Lock()
        self._device = device
        self._clips = 0
        self._gpu_layers: list[Executor] = []
        self._using_gpu = threading.Lock()

    def forward(self, states: Tensor, **_unused: Any) -> BaseModelOutput:
        """Return the states after the last layer, given the `states` (1, frames, width) before the first."""
        frames = states.shape[1]
        values = np.pad(states.numpy(), ((0, 0), (0, -frames % _PADDING_STEP), (0, 0)))
        with self._tracing:
            traced = self._trace(*values.shape[1:])
        inputs = traced.constants | {"batch/is_sound": (np.arange(values.shape[1])[None] < frames).astype(np.int32)}

        def run(layers: Iterable[Executor]) -> Array:
            current = values
            for layer in layers:
                current = layer.run(traced.graph, inputs | {"batch/states": current})["states"]
            return current

        with self._using_gpu:
            result = self._try_gpu(run, traced.graph.operations * len(self._weights))
        if result is None:
            threads = torch.get_num_threads()
            result = run(backends.executor(each, threads=threads, cache_weights=False) for each in self._weights)
        return BaseModelOutput(torch.from_numpy(result[:, :frames]))

    def _try_gpu(self, run: Callable[[Iterable[Executor]], Array], operations: int) -> Array | None:
        """Return the result of `run` on a GPU for a clip of so many `operations`, or None to leave it to the CPU."""
        self._clips += 1
        if not self._gpu_layers and devices.for_work(self._device, operations, self._clips) != CPU:
            self._device = devices.resolve(self._device)
            if self._device != CPU:
                create = functools.partial(devices.tested_executor, cache_weights=False, on_fault=_give_up)
                self._gpu_layers = [create(weights, self._device) for weights in self._weights]
        if not self._gpu_layers:
            return None
        try:
            return run(self._gpu_layers)
        except DeviceError:  # `_give_up` has reported it
            for layer in self._gpu_layers:
                layer.release()
            self._device, self._gpu_layers = CPU, []
            return None


def _give_up(fault: CardFault) -> None:
    """End the clip, whose earlier layers the card has computed too."""
    devices.report_fault(fault)
    raise DeviceError(str(fault))


def _trace_layer(layer: nn.Module, frames: int, width: int) -> tracing.Traced:
    batch = {"states": torch.zeros(1, frames, width), "is_sound": torch.ones(1, frames, dtype=torch.bool)}
    return tracing.trace_forward(
        layer, lambda module, given: {"states": run_layers([module], given["states"], given["is_sound"])}, batch
    )
