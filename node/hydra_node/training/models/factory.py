"""The models of a job, started from its seed alike on every machine.

No layer looks at more than one sample at a time (so no batch normalisation): the mean gradient of a batch must be the
weighted mean of its shares' gradients.
"""

import hashlib
import itertools
import math
from importlib.metadata import entry_points

import numpy as np
import torch
from torch import nn

from hydra_node.errors import HydraError
from hydra_node.training.config.model_config import CnnSpec, GptSpec, MlpSpec, PluginSpec, ResNetSpec, TextSpec, planes
from hydra_node.training.config.spec import TrainingSpec, parameter_count
from hydra_node.training.models.dropout import Dropout
from hydra_node.training.models.resnet import ResNet
from hydra_node.training.models.transformer import Gpt, TextClassifier

PLUGINS = "hydra_node.models"
_BLOCK = 65536


class InvalidPluginError(HydraError):
    """A model of an installed package that is not there or is not what the job says."""


def build(spec: TrainingSpec) -> nn.Module:
    """The spec's model on the CPU: (samples, *shape) float32 -> logits of (samples, classes).

    A model of text that gives (samples, tokens, classes) predicts each next token. Raises InvalidPluginError.
    """
    match spec.model:
        case MlpSpec(hidden=hidden, dropout=rate):
            model: nn.Module = nn.Sequential(
                nn.Flatten(), *_dense([math.prod(spec.shape), *hidden, spec.classes], rate)
            )
        case CnnSpec() as family:
            model = nn.Sequential(nn.Flatten(), *_convolutions(family, spec.shape), *_head(family, spec))
        case ResNetSpec() as family:
            model = ResNet(family, planes(spec.shape), spec.classes)
        case GptSpec() as family:
            model = Gpt(family, spec.shape[0], spec.classes)
        case TextSpec() as family:
            model = TextClassifier(family, spec.shape[0], spec.classes)
        case PluginSpec() as family:
            model = _plugin(family, spec)
    for place, layer in enumerate(module for module in model.modules() if isinstance(module, Dropout)):
        layer.place = place
    _start(model, spec.seed)
    return model


def _dense(sizes: list[int], dropout: float) -> list[nn.Module]:
    layers: list[nn.Module] = []
    for wide, narrow in itertools.pairwise(sizes):
        layers += [_linear(wide, narrow), nn.ReLU(), *([Dropout(dropout)] if dropout else [])]
    return layers[: -2 if dropout else -1]


def _linear(wide: int, narrow: int) -> nn.Linear:
    """A layer without the numbers that torch would draw for it: `_start` writes them all.

    Not by `to_empty`, which first loads a library for symbolic mathematics: a second that a trainer comes back later.
    """
    layer = nn.Linear(wide, narrow, device="meta")
    layer.weight = nn.Parameter(torch.empty(narrow, wide))
    layer.bias = nn.Parameter(torch.empty(narrow))
    return layer


def _head(family: CnnSpec, spec: TrainingSpec) -> list[nn.Module]:
    return _dense([family.flat(spec.shape), *family.hidden, spec.classes], family.dropout)


def _convolutions(family: CnnSpec, shape: tuple[int, ...]) -> list[nn.Module]:
    layers: list[nn.Module] = [nn.Unflatten(1, (planes(shape), *shape[-2:]))]
    for inner, outer, halved in family.convolutions(shape):
        layers += [nn.Conv2d(inner, outer, 3, padding=1), nn.ReLU()]
        if halved:
            layers.append(nn.MaxPool2d(2))
    return [*layers, nn.Flatten()]


def _plugin(family: PluginSpec, spec: TrainingSpec) -> nn.Module:
    found = entry_points(group=PLUGINS, name=family.name)
    if not found:
        raise InvalidPluginError(
            f"the model {family.name!r} of this job is not installed",
            expected=f"a package with the entry point {family.name!r} in the group {PLUGINS}",
            remedy="install the package that the sponsor names",
        )
    model = next(iter(found)).load()(family.settings, spec.shape, spec.classes)
    size = sum(parameter.numel() for parameter in model.parameters()) if isinstance(model, nn.Module) else 0
    if size != parameter_count(spec):
        raise InvalidPluginError(
            f"the model {family.name!r} has {size:,} parameters", expected=f"{parameter_count(spec):,}"
        )
    return model  # type: ignore[no-any-return]  # it is a module, or its size were 0


def _start(model: nn.Module, seed: int) -> None:
    """He-uniform weights, zero biases, ones for norms, drawn from the raw bits of a counter-based stream.

    torch's own generators give other bits with other instruction sets; PCG64's raw words are the same on all. A module
    with the attribute `start_scale` has its weights multiplied by it.
    """
    digest = hashlib.sha256(b"hydra-init:" + seed.to_bytes(8, "big")).digest()
    stream = np.random.PCG64(int.from_bytes(digest, "big"))
    with torch.no_grad():
        for module in model.modules():
            for name, parameter in module.named_parameters(recurse=False):
                if parameter.dim() < 2:
                    parameter.fill_(float(name == "weight"))
                    continue
                bound = np.float32(math.sqrt(6.0 / math.prod(parameter.shape[1:])) * getattr(module, "start_scale", 1))
                # in blocks: memory that was never used costs more time than the numbers do
                for block in torch.split(parameter.view(-1), _BLOCK):
                    words = np.asarray(stream.random_raw(len(block)), dtype=np.uint64) >> np.uint64(40)
                    numbers = (words.astype(np.float32) * np.float32(2.0**-23) - np.float32(1.0)) * bound
                    block.copy_(torch.from_numpy(numbers))
