"""Use a language model that is larger than the memory, with its weights left in their safetensors files.

Whatever reads a mapped matrix releases it afterward: storing a job's weights, the comparison with PyTorch, and a model
that `stream` has prepared for scoring.
"""

import json
import warnings
from functools import partial
from pathlib import Path
from typing import Any

import safetensors
import torch
from torch import Tensor, nn

from hydra_node.compute.fidelity import wide_products
from hydra_node.errors import UnsupportedModelError
from hydra_node.system import mapped_files

_INDEX_FILE, _SINGLE_FILE = "model.safetensors.index.json", "model.safetensors"
_HEADER_LENGTH_BYTES = 8
_MAPPED_TYPES = {"BF16": torch.bfloat16, "F16": torch.float16, "F32": torch.float32}


def checkpoint_files(folder: Path) -> list[Path]:
    """Return the files of the weights of the model in `folder`, as transformers chooses them. They may be missing.

    Raises:
        UnsupportedModelError: The index of the files is malformed, or names one outside the folder.
    """
    index = folder / _INDEX_FILE
    if (folder / _SINGLE_FILE).is_file() or not index.is_file():
        return [folder / _SINGLE_FILE]
    try:
        names = sorted(set(json.loads(index.read_bytes())["weight_map"].values()))
        if not names or any(Path(name).name != name for name in names):
            raise ValueError("it must name files in the model's folder")
    except (ValueError, LookupError, TypeError, AttributeError, RecursionError) as error:
        raise UnsupportedModelError(f"{index} is invalid: {error}", remedy="download the model again") from error
    return [folder / name for name in names]


def map_checkpoint(folder: Path) -> dict[str, Tensor]:
    """Return a model's tensors by their stored names. Matrices view the files, and must never be written to."""
    tensors = {}
    for path in checkpoint_files(folder):
        with safetensors.safe_open(path, "pt") as file:  # which checks the header against the file
            mapping = mapped_files.map_file(path)
            start = _HEADER_LENGTH_BYTES + int.from_bytes(mapping[:_HEADER_LENGTH_BYTES], "little")
            header = json.loads(mapping[_HEADER_LENGTH_BYTES:start])
            for name in file.keys():  # noqa: SIM118  # it is no mapping
                shape, dtype = header[name]["shape"], _MAPPED_TYPES.get(header[name]["dtype"])
                first, last = (start + each for each in header[name]["data_offsets"])
                if dtype is None or len(shape) < 2 or first == last or first % dtype.itemsize:
                    tensors[name] = file.get_tensor(name).clone()
                    continue
                with warnings.catch_warnings(action="ignore", category=UserWarning):  # of the read-only buffer
                    tensors[name] = torch.frombuffer(memoryview(mapping)[first:last], dtype=dtype).view(shape)
    return tensors


def is_mapped(tensor: Tensor) -> bool:
    """Return whether a tensor is one of the matrices of `map_checkpoint`."""
    return mapped_files.is_mapped(tensor.data_ptr())


def stream(model: Any) -> Any:
    """Make a loaded model compute in float32 on the CPU, while its large matrices stay in their files, and return it.

    Most CPUs are several times slower in 16 bits. A model without mapped weights is returned as it is.
    """
    layers = [each for each in model.modules() if isinstance(each, nn.Linear | nn.Embedding)]
    mapped = [each for each in layers if is_mapped(each.weight)]
    if not mapped:
        return model
    kept = set()
    for layer in mapped:
        if isinstance(layer, nn.Embedding):
            layer.register_forward_hook(lambda _layer, _inputs, rows: rows.float())
            kept.add(layer.weight)
        elif type(layer).forward is nn.Linear.forward:
            vars(layer)["forward"] = partial(_linear, layer)
            kept.add(layer.weight)
    for parameter in set(model.parameters()) - kept:
        parameter.data = parameter.data.float()
    return model


def _linear(layer: nn.Linear, inputs: Tensor) -> Tensor:
    # Some models convert an input to the type of the weight.
    product = wide_products.multiply(inputs.float(), layer.weight.detach().T)
    return product if layer.bias is None else product + layer.bias
