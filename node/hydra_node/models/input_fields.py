"""Tell the inputs of a sponsor's own samples from their labels, so that equal inputs stay on one side of the split.

Only the sponsor's loss knows which field is a label. A field counts as an input if changing it changes what the
module's weights are applied to.
"""

import contextlib
from collections.abc import Callable, Iterable, Iterator, Mapping
from typing import Any

import torch
from torch import Tensor, nn
from torch.overrides import TorchFunctionMode

from hydra_node.compute.exact.preservation import preserve_module
from hydra_node.compute.exact.tracing import Loss

_Record = Callable[[Iterable[object]], None]
_Watch = Callable[[nn.Module, _Record], contextlib.AbstractContextManager[object]]


def find_input_fields(module: nn.Module, loss: Loss, batch: Mapping[str, Tensor]) -> list[int]:
    """Return the positions of those fields of a batch whose values reach the module's weights.

    The list is empty if no field is seen to do so.
    """
    for watch in (_watch_layers, _WatchOperators):
        unchanged = _observe(watch, module, loss, batch)
        positions = []
        for position, (name, values) in enumerate(batch.items()):
            other_values = (values == 0).to(values.dtype)  # 0 and 1 are valid as classes, tokens and masks
            if _observe(watch, module, loss, {**batch, name: other_values}) != unchanged:
                positions.append(position)
        if positions:
            break
    return positions


def _observe(watch: _Watch, module: nn.Module, loss: Loss, batch: Mapping[str, Tensor]) -> list[int]:
    """Compute the loss, and return a hash of each tensor that `watch` sees meeting the module's weights."""
    seen: list[int] = []

    def record(arguments: Iterable[object]) -> None:
        seen.extend(hash(each.double().numpy(force=True).tobytes()) for each in arguments if isinstance(each, Tensor))

    copies = {name: values.clone() for name, values in batch.items()}
    with torch.no_grad(), torch.random.fork_rng(devices=[]), preserve_module(module):
        module.eval()
        # The loss may reject made-up values. If that keeps them from the weights, the result differs, as it should.
        with watch(module, record), contextlib.suppress(LookupError, RuntimeError, ValueError):
            loss(module, copies)
    return seen


@contextlib.contextmanager
def _watch_layers(module: nn.Module, record: _Record) -> Iterator[None]:
    """Pass the arguments of each call of a layer with weights to `record`."""

    def on_call(_layer: nn.Module, arguments: tuple[Any, ...], keywords: dict[str, Any]) -> None:
        record((*arguments, *keywords.values()))

    with contextlib.ExitStack() as hooks:
        for layer in module.modules():
            # A module that contains other layers may receive the labels only to compute the loss.
            if 0 < len(list(layer.parameters(recurse=False))) == len(list(layer.parameters())):
                hooks.enter_context(layer.register_forward_pre_hook(on_call, with_kwargs=True))
        yield


class _WatchOperators(TorchFunctionMode):
    """Passes the other arguments of each operator that reads a weight, or a view of one, to `record`.

    This serves a loss that calls no layer. It comes second, because a learned factor of the loss meets the labels too.
    """

    def __init__(self, module: nn.Module, record: _Record) -> None:
        super().__init__()
        self._weights = {each.untyped_storage().data_ptr() for each in module.parameters()}
        self._record = record

    def __torch_function__(
        self, func: Callable[..., Any], types: Any, args: tuple[Any, ...] = (), kwargs: dict[str, Any] | None = None
    ) -> Any:
        kwargs = kwargs or {}
        tensors = [each for each in (*args, *kwargs.values()) if isinstance(each, Tensor)]
        others = [each for each in tensors if each.untyped_storage().data_ptr() not in self._weights]
        if len(others) < len(tensors):
            self._record(others)
        return func(*args, **kwargs)
