"""Build a transformers model safely from a config and tensors that an untrusted party wrote.

Exporting a job's model and scoring a campaign both need this. transformers never sees a path or a hub name from such a
config, so its author cannot make the library unpickle, download or run anything.
"""

import contextlib
import dataclasses
import itertools
import json
import re
import threading
from collections.abc import Callable, Iterator
from typing import Any, cast

import torch
import transformers
from torch import nn

from hydra_node.datasets.errors import SUPPORTED_TASKS
from hydra_node.errors import HydraError, UnsupportedModelError

# Settings that select code, kernels or further files instead of describing the architecture.
_LOADER_SETTING = re.compile(
    r"_.*|.*_implementation|use_.*kernels?|.*name_or_path|auto_map|custom_pipelines|transformers_weights|fusion_config"
)
# A config sets every key as an attribute. Replacing `attribute_map` would make any key an alias of a loader setting.
_CLASS_ATTRIBUTES = {
    name
    for name in dir(transformers.PreTrainedConfig)
    if not isinstance(getattr(transformers.PreTrainedConfig, name), property)
} - {"model_type", *(field.name for field in dataclasses.fields(transformers.PreTrainedConfig))}
_MAX_LABELS = 1 << 20
_MAX_LAYERS = 1024
_MAX_MODULES = 200_000
_BUFFER_ELEMENTS = 1 << 27  # allowance for attention masks and position tables
_loading = threading.Lock()  # from_pretrained temporarily patches torch's globals

transformers.logging.set_verbosity_error()
transformers.logging.disable_progress_bar()


@contextlib.contextmanager
def translate_library_errors(action: str, remedy: str = "") -> Iterator[None]:
    """Turn any exception that transformers or peft raises inside the block into an UnsupportedModelError.

    Those libraries' errors have no common base class. A HydraError passes unchanged.

    Args:
        action: What the block does. The message reads "cannot {action}: {reason}".
        remedy: Advice for the user, which is added to the message.
    """
    try:
        yield
    except HydraError:
        raise
    except Exception as error:
        reason = (str(error).strip() or type(error).__name__).splitlines()[0][:300]
        raise UnsupportedModelError(f"cannot {action}: {reason}", remedy=remedy) from error


def parse_config(document: bytes) -> Any:
    """Parse an untrusted config.json into a transformers config, without the settings that would select code or files.

    Raises:
        UnsupportedModelError: The config is malformed or too large, or its model type is unknown, quantized or from
            timm.
    """
    with translate_library_errors("read the model's config.json"):
        fields = _sanitize(json.loads(document, object_hook=_special_float))
        name = fields.get("model_type")
        if name == "mistral" and "layer_types" in fields:  # as AutoConfig reads it
            name = fields["model_type"] = "ministral"
        if name not in transformers.CONFIG_MAPPING:
            raise UnsupportedModelError(
                f"transformers {transformers.__version__} has no model type {name!r}, and jobs never run remote code",
                remedy="upgrade transformers, or choose another model",
            )
        return transformers.CONFIG_MAPPING[name].from_dict(fields)


def _special_float(fields: dict[str, Any]) -> Any:
    """JSON has no infinity, so transformers writes {"__float__": "Infinity"} for it."""
    if fields.keys() == {"__float__"} and fields["__float__"] in ("Infinity", "-Infinity", "NaN"):
        return float(fields["__float__"])
    return fields


def _sanitize(fields: Any) -> Any:
    if isinstance(fields, list):
        return [_sanitize(each) for each in fields]
    if not isinstance(fields, dict):
        return fields
    if fields.get("backbone"):
        raise UnsupportedModelError("the config refers to a backbone by name", expected="a backbone_config")
    if fields.get("quantization_config"):
        raise UnsupportedModelError("quantized models are not supported", remedy="choose an unquantized model")
    if "pretrained_cfg" in fields or str(fields.get("model_type")).startswith("timm"):
        raise UnsupportedModelError(
            "timm models are not supported",
            expected=f"a transformers model for {SUPPORTED_TASKS}",
            remedy="for images, choose one such as microsoft/resnet-50 or facebook/dinov2-small",
        )
    # Configs allocate an entry per label and per layer.
    for name, limit in (("num_labels", _MAX_LABELS), ("num_hidden_layers", _MAX_LAYERS)):
        if isinstance(fields.get(name), int) and fields[name] > limit:
            raise UnsupportedModelError(f"the model's {name} is {fields[name]}", expected=f"at most {limit}")
    # The keys of these tables become integers. Large ones can be chosen to collide in a dict, which takes quadratic
    # time.
    for name in ("id2label", "pruned_heads"):
        if isinstance(fields.get(name), dict) and any(len(key) > len(str(_MAX_LABELS)) for key in fields[name]):
            raise UnsupportedModelError(f"the model's {name} has an invalid index", expected=f"at most {_MAX_LABELS}")
    return {
        name: value if name == "label2id" else _sanitize(value)
        for name, value in fields.items()
        if not (_LOADER_SETTING.fullmatch(name) or name in _CLASS_ATTRIBUTES)
    }


def build_model(
    model_class: Any, config: Any, tensors: dict[str, torch.Tensor], max_parameters: int, *, unused: str = ""
) -> nn.Module:
    """Build a transformers model in float32 from a config and tensors in memory, without reading any file.

    Args:
        model_class: A transformers class, such as `BertModel`.
        config: The result of `parse_config`.
        tensors: All weights, by the names under which `save_pretrained` writes them.
        max_parameters: The size that the job declares, which is checked before the model is allocated.
        unused: The prefix of the tensors that may be missing, because the caller ignores their output.

    Raises:
        UnsupportedModelError: The model is larger than declared, or the tensors do not match the config.
    """
    with _loading, translate_library_errors("build the model"):
        _check_size(model_class, config, max_parameters)
        model, info = model_class.from_pretrained(
            None, config=config, state_dict=tensors, dtype=torch.float32, output_loading_info=True
        )
    missing = sorted(name for name in info["missing_keys"] if not (unused and name.startswith(unused)))
    if missing:
        raise UnsupportedModelError(f"the initial weights lack {len(missing)} tensors, such as {missing[0]}")
    return cast(nn.Module, model)


def build_on_meta_device(construct: Callable[[Any], nn.Module], config: Any) -> nn.Module:
    """Return the model `construct(config)` on torch's meta device, where its tensors have shapes but take no memory.

    Use it to inspect an untrusted architecture. Raises UnsupportedModelError if the model has too many modules.
    """
    counter = itertools.count()

    def count(*_: object) -> None:
        if next(counter) > _MAX_MODULES:
            raise UnsupportedModelError(f"the model has more than {_MAX_MODULES:,} modules")

    # Modules take memory even on the meta device, so they are counted while they are being constructed.
    with nn.modules.module.register_module_module_registration_hook(count), torch.device("meta"):
        return construct(config)


def _check_size(model_class: Any, config: Any, max_parameters: int) -> None:
    model = build_on_meta_device(model_class, config)
    parameters = sum(each.numel() for each in model.parameters())
    buffers = sum(each.numel() for each in model.buffers())
    if parameters > max_parameters or buffers > max_parameters + _BUFFER_ELEMENTS:
        raise UnsupportedModelError(
            f"the model has {parameters:,} parameters and {buffers:,} buffer elements",
            expected=f"the {max_parameters:,} parameters that the job declares",
        )
