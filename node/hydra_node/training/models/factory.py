"""Model construction and bitwise reproducible initialization.

No layer may mix samples (as BatchNorm does): the global gradient must be the weighted mean of the local gradients.
"""

import hashlib
import itertools
import math
from importlib.metadata import entry_points

import numpy as np
import torch
from torch import nn

from hydra_node.errors import HydraError
from hydra_node.training.config.model_config import CnnSpec, GptSpec, MlpSpec, PluginSpec, image_channels
from hydra_node.training.config.spec import TrainingSpec, parameter_count
from hydra_node.training.models.dropout import Dropout
from hydra_node.training.models.transformer import Gpt

PLUGINS = "hydra_node.models"
_BLOCK = 65536


class InvalidPluginError(HydraError):
    """A model plug-in is not installed or does not match the spec."""


def build(spec: TrainingSpec) -> nn.Module:
    """Build the spec's model on the CPU; may raise InvalidPluginError. A plug-in keeps its own weights.

    It maps float32 (N, *shape) to logits (N, classes), or to next-token logits (N, length, classes).
    """
    match spec.model:
        case MlpSpec(hidden=hidden, dropout=rate):
            model: nn.Module = nn.Sequential(
                nn.Flatten(), *_dense([math.prod(spec.shape), *hidden, spec.classes], rate)
            )
        case CnnSpec() as family:
            model = nn.Sequential(nn.Flatten(), *_convolutions(family, spec.shape), *_head(family, spec))
        case GptSpec() as family:
            model = Gpt(family, spec.shape[0], spec.classes)
        case _:
            assert isinstance(spec.model, PluginSpec), "pretrained models are built by their task"
            model = _plugin(spec.model, spec)
    for layer_index, layer in enumerate(module for module in model.modules() if isinstance(module, Dropout)):
        layer.layer_index = layer_index
    if not isinstance(spec.model, PluginSpec):
        initialize(model, spec.seed)
    return model


def _dense(sizes: list[int], dropout: float) -> list[nn.Module]:
    layers: list[nn.Module] = []
    for fan_in, fan_out in itertools.pairwise(sizes):
        layers += [_linear(fan_in, fan_out), nn.ReLU(), *([Dropout(dropout)] if dropout else [])]
    return layers[: -2 if dropout else -1]


def _linear(fan_in: int, fan_out: int) -> nn.Linear:
    """Create an uninitialized linear layer. Avoids `to_empty`, whose sympy import adds a second to each restart."""
    layer = nn.Linear(fan_in, fan_out, device="meta")
    layer.weight = nn.Parameter(torch.empty(fan_out, fan_in))
    layer.bias = nn.Parameter(torch.empty(fan_out))
    return layer


def _head(family: CnnSpec, spec: TrainingSpec) -> list[nn.Module]:
    return _dense([family.flat_features(spec.shape), *family.hidden, spec.classes], family.dropout)


def _convolutions(family: CnnSpec, shape: tuple[int, ...]) -> list[nn.Module]:
    layers: list[nn.Module] = [nn.Unflatten(1, (image_channels(shape), *shape[-2:]))]
    for in_channels, out_channels, pooled in family.convolutions(shape):
        layers += [nn.Conv2d(in_channels, out_channels, 3, padding=1), nn.ReLU()]
        if pooled:
            layers.append(nn.MaxPool2d(2))
    return [*layers, nn.Flatten()]


def _plugin(family: PluginSpec, spec: TrainingSpec) -> nn.Module:
    found = entry_points(group=PLUGINS, name=family.name)
    if not found:
        raise InvalidPluginError(
            f"the model {family.name!r} of this job is not installed",
            expected=f"a package with the entry point {family.name!r} in the group {PLUGINS}",
            remedy="install the package specified by the sponsor",
        )
    with torch.random.fork_rng(devices=[]):
        torch.default_generator.manual_seed(spec.seed)
        model = next(iter(found)).load()(family.settings, spec.shape, spec.classes)
    parameters = model.parameters() if isinstance(model, nn.Module) else ()
    size = sum(parameter.numel() for parameter in parameters if parameter.requires_grad)
    if size != parameter_count(spec):
        raise InvalidPluginError(
            f"the model {family.name!r} has {size:,} parameters to train", expected=f"{parameter_count(spec):,}"
        )
    return model  # type: ignore[no-any-return]  # a non-module has size 0 and was rejected above


def initialize(model: nn.Module, seed: int, gain: float = 1.0) -> None:
    """Initialize weights He-uniform (times `gain` and any `start_scale` of the module), biases to 0 and norms to 1.

    Uses raw PCG64 output because torch's generators vary with the instruction set.
    """
    digest = hashlib.sha256(b"hydra-init:" + seed.to_bytes(8, "big")).digest()
    stream = np.random.PCG64(int.from_bytes(digest, "big"))
    with torch.no_grad():
        for module in model.modules():
            for name, parameter in module.named_parameters(recurse=False):
                if parameter.dim() < 2:
                    parameter.fill_(float(name == "weight"))
                    continue
                scale = gain * getattr(module, "start_scale", 1)
                bound = np.float32(math.sqrt(6.0 / math.prod(parameter.shape[1:])) * scale)
                # Work in blocks: page faults on large temporaries cost more than generating the values.
                for block in torch.split(parameter.view(-1), _BLOCK):
                    words = np.asarray(stream.random_raw(len(block)), dtype=np.uint64) >> np.uint64(40)
                    values = (words.astype(np.float32) * np.float32(2.0**-23) - np.float32(1.0)) * bound
                    block.copy_(torch.from_numpy(values))
