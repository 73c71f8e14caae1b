"""Undo whatever running or tracing a torch module changes in that module.

A forward pass may cache a tensor, switch a layer's mode or install a hook. After a trace, such a cache would hold a
tensor without data. Undoing only part of a change is worse than undoing none: transformers installs its hooks and sets
a flag, and installs them a second time if only the flag is reset.
"""

import contextlib
from collections import deque
from collections.abc import Iterator
from itertools import chain
from types import ModuleType
from typing import Any

from torch import Tensor, nn

from hydra_node.errors import UnsupportedModelError

_Container = dict[Any, Any] | list[Any] | set[Any] | deque[Any]
_COLLECTIONS = (dict, list, set, deque, tuple)
_PLAIN_TYPES = frozenset({str, bool, int, float, type(None)})


@contextlib.contextmanager
def preserve_module(module: nn.Module) -> Iterator[None]:
    """On exit, restore a module's attributes, hooks, modes, layers and buffers, also after an error.

    Parameters are too large to copy. An assignment to their `data` is undone, but a write to their elements is not.

    Raises:
        UnsupportedModelError: A lazy layer has not created its weights yet.
    """
    tensors = [*module.parameters(), *module.buffers()]
    if any(map(nn.parameter.is_lazy, tensors)):
        raise UnsupportedModelError("a lazy layer of the model has no weights yet", remedy="run the model once first")
    with contextlib.ExitStack() as undo:
        undo.callback(_refill_all, [(container, _contents(container)) for container in _containers(module)])
        for tensor in tensors:
            undo.callback(_reset, tensor, tensor.data, tensor.requires_grad, dict(tensor._backward_hooks or {}))
        for buffer in module.buffers():
            undo.callback(_rewrite, buffer.data, buffer.data.clone())
        yield


def _containers(module: nn.Module) -> Iterator[_Container]:
    """Yield the attribute tables and collections of all layers, and of objects that they hold, such as a config.

    Further objects are not followed, because a logger or a callback can lead to the state of the whole process.
    """
    seen = set()
    pending: list[tuple[Any, bool]] = [(module, True)]
    while pending:
        value, is_held_by_layer = pending.pop()
        if id(value) in seen:
            continue
        seen.add(id(value))
        if isinstance(value, _COLLECTIONS):
            if value:  # each layer has a dozen empty tables of hooks
                pending += [(each, is_held_by_layer) for each in _contents(value) if type(each) not in _PLAIN_TYPES]
            if not isinstance(value, tuple):
                yield value
        elif isinstance(value, nn.Module):
            pending.append((vars(value), True))
        elif is_held_by_layer and not isinstance(value, Tensor | type | ModuleType) and hasattr(value, "__dict__"):
            pending.append((vars(value), False))


def _contents(container: _Container | tuple[Any, ...]) -> list[Any]:
    """Return the elements. Those of a dictionary are its keys and values in turn."""
    if isinstance(container, dict):
        return list(chain.from_iterable(container.items()))
    return list(container)


def _refill_all(saved: list[tuple[_Container, list[Any]]]) -> None:
    for container, contents in reversed(saved):
        if container or contents:
            _refill(container, contents)


def _refill(container: _Container, contents: list[Any]) -> None:
    """Restore a collection in place, because others refer to it, such as the handle of a hook."""
    if list(map(id, _contents(container))) == list(map(id, contents)):
        return
    container.clear()
    if isinstance(container, dict):
        container.update(dict(zip(contents[::2], contents[1::2], strict=True)))
    elif isinstance(container, set):
        container.update(contents)
    else:
        container.extend(contents)


def _reset(tensor: Tensor, data: Tensor, requires_grad: bool, hooks: dict[int, Any]) -> None:
    tensor.data = data
    tensor.requires_grad_(requires_grad)
    if tensor._backward_hooks is not None:
        _refill(tensor._backward_hooks, _contents(hooks))


def _rewrite(buffer: Tensor, values: Tensor) -> None:
    if not buffer.equal(values):  # an expanded buffer cannot be written to
        buffer.copy_(values)
