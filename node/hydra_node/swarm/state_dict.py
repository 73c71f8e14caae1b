"""Serialization of torch's nested state dicts without pickle: tensors as safetensors, and the rest as tagged JSON."""

import json
from collections import Counter
from collections.abc import Callable, Mapping
from typing import Any

import numpy as np
import torch

from hydra_node.compute.engine.serialization import InvalidTensorsError, Tensors, load, save
from hydra_node.compute.engine.state import InvalidStateError
from hydra_node.swarm.errors import UnsupportedLoopError

_CONTAINERS: dict[str, Callable[[list[Any]], Any]] = {
    "Counter": lambda pairs: Counter(dict(pairs)),
    "dict": dict,
    "tuple": tuple,
    "list": list,
}


def dumps(state: object) -> memoryview:
    """Copy tensors, numbers, strings and containers of them into one buffer. Raises UnsupportedLoopError."""
    arrays: Tensors = {}

    def encode(value: Any) -> Any:
        match value:
            case torch.Tensor():
                name = str(len(arrays))
                arrays[name] = tensor_bytes(value)
                return {"tensor": [name, str(value.dtype).removeprefix("torch."), list(value.shape)]}
            case Mapping():
                return {"Counter" if isinstance(value, Counter) else "dict": [encode(pair) for pair in value.items()]}
            case tuple() | list():
                return {"tuple" if isinstance(value, tuple) else "list": [encode(each) for each in value]}
            case np.generic():
                return value.item()
            case None | str() | int() | float():
                return value
        raise UnsupportedLoopError(
            f"the state of the optimizer or scheduler holds a {type(value).__name__}, which other members cannot load",
            remedy="leave it out of state_dict()",
        )

    tree = json.dumps(encode(state))
    return save(arrays, {"tree": tree})


def loads(data: bytes | memoryview) -> Any:
    """Invert `dumps`. Raises InvalidStateError."""

    def decode(node: dict[str, list[Any]]) -> Any:
        ((kind, content),) = node.items()
        if kind != "tensor":
            return _CONTAINERS[kind](content)
        name, dtype, shape = content
        tensor = torch.empty(0, dtype=vars(torch)[dtype])
        return tensor.set_(torch.from_numpy(arrays.pop(name).copy()).untyped_storage()).reshape(shape)

    try:
        arrays, metadata = load(data)
        return json.loads(metadata["tree"], object_hook=decode)
    except (InvalidTensorsError, KeyError, ValueError, TypeError, RuntimeError) as error:
        raise InvalidStateError(f"cannot decode the training state: {error}") from error


def tensor_bytes(tensor: torch.Tensor) -> np.ndarray[Any, np.dtype[np.uint8]]:
    """Return the bytes of a tensor's elements in row-major order, whatever its device and memory format."""
    flat = tensor.detach().to_dense().cpu().reshape(-1)
    return flat.contiguous().view(torch.uint8).numpy() if len(flat) else np.empty(0, np.uint8)
