"""Load the weights from which a CTC job starts: a pretrained w2v-BERT, or the export of an earlier job."""

from collections.abc import Callable
from pathlib import Path
from typing import Any

import msgspec
import safetensors
import torch
import transformers
from torch import Tensor

from hydra_node.compute.pretrained import build_on_meta_device, translate_library_errors
from hydra_node.errors import UnsupportedModelError
from hydra_node.events import report_stage
from hydra_node.models.exported.ctc_decoding import DECODING_FILE
from hydra_node.models.huggingface import base_model, placeholders
from hydra_node.models.options import ANOTHER_MODEL
from hydra_node.models.speech.exact_layers import ExactLayers
from hydra_node.models.speech.exporting import FIXED_SETTINGS, DecodingSettings
from hydra_node.models.speech.network import CtcNetwork
from hydra_node.system.sandbox.device_names import own_device

LAYERS = 16
"""The number of w2v-BERT's 24 layers that a recognizer uses. Those above say less about the sounds."""
_PREFIX = "wav2vec2_bert."


class Checkpoint:
    """The tensors in the safetensors files of a `folder`, which are read one at a time."""

    def __init__(self, folder: Path) -> None:
        self._places: dict[str, tuple[Path, str]] = {}
        for path in sorted(folder.glob("model*.safetensors")):
            with safetensors.safe_open(path, "pt") as file:
                self._places |= {name.removeprefix(_PREFIX): (path, name) for name in file.keys()}  # noqa: SIM118

    def read(self, name: str) -> Tensor:
        """Return a tensor by its name in a bare encoder. Raises UnsupportedModelError if it is missing."""
        if name not in self._places:
            raise UnsupportedModelError(f"the model's weights lack {name}", remedy=ANOTHER_MODEL)
        path, stored_name = self._places[name]
        # The file is opened each time, because whatever was read stays resident for as long as it is mapped.
        with safetensors.safe_open(path, "pt") as file:
            tensor: Tensor = file.get_tensor(stored_name)
            return tensor


def load_encoder(folder: Path, *, is_shapes_only: bool = False) -> Any:
    """Return the first LAYERS of the w2v-BERT model in `folder`, frozen, with its matrices rounded to 16 bits.

    With `is_shapes_only`, only the config is read, and the weights are `placeholders`.

    Raises:
        UnsupportedModelError: The model has unusual settings, or its weights do not fit its config.
    """
    report_stage("loading the model")
    config = _read_usual_config(folder)
    config.update({"num_hidden_layers": min(LAYERS, config.num_hidden_layers), "add_adapter": False})
    config.update({"mask_time_prob": 0.0, "mask_feature_prob": 0.0})
    with translate_library_errors(f"load the weights in {folder}"):
        encoder = build_on_meta_device(transformers.Wav2Vec2BertModel, config)
        if is_shapes_only:
            placeholders.fill(encoder, set(encoder.parameters()), torch.float16)
            return encoder.requires_grad_(False)
        checkpoint = Checkpoint(folder)
        weights = {
            name: checkpoint.read(name).to(torch.float16 if empty.dim() > 1 else torch.float32, copy=True)
            for name, empty in encoder.state_dict().items()
        }
        encoder.load_state_dict(weights, assign=True)
    return encoder.requires_grad_(False)


def _read_usual_config(folder: Path) -> Any:
    """Return a model's config, or raise UnsupportedModelError if `conformer` would compute something else for it."""
    config = base_model.read_config(folder)
    for name, expected in FIXED_SETTINGS.items():
        if getattr(config, name) != expected:
            what = f"the model's {name} is {getattr(config, name)!r}"
            raise UnsupportedModelError(what, expected=f"{expected!r}, as in w2v-BERT 2.0", remedy=ANOTHER_MODEL)
    return config


def load_exact_network(folder: Path) -> Callable[[Any], Any]:
    """Return a function from the input (1, frames, 160) of an untrusted export to its logits. See `ExactLayers`."""
    _read_usual_config(folder)
    model = _load_export(folder).requires_grad_(False)
    model.wav2vec2_bert.encoder = ExactLayers(model.wav2vec2_bert.encoder.layers, own_device.get()())
    return lambda features: model(torch.from_numpy(features)).logits.numpy()


def _load_export(folder: Path) -> Any:
    """Return the CTC model in an untrusted export, with its layers' matrices in 16 bits. Raises UnsupportedModelError.

    `from_pretrained` would hold the file and its converted copy at once, and would fill missing weights with random
    numbers, however many a stranger's config asks for.
    """
    model = build_on_meta_device(transformers.Wav2Vec2BertForCTC, base_model.read_config(folder))
    checkpoint = Checkpoint(folder)
    weights = {}
    for name, empty in model.state_dict().items():
        stored = checkpoint.read(name.removeprefix(_PREFIX))
        if stored.shape != empty.shape:
            raise UnsupportedModelError(f"the model's {name} does not fit its config", remedy="export the model again")
        is_matrix = stored.dim() > 1 and name.startswith(f"{_PREFIX}encoder.layers.")
        weights[name] = stored.to(torch.float16 if is_matrix else torch.float32, copy=True)
    model.load_state_dict(weights, assign=True)
    return model.eval()


def earlier_settings(folder: Path) -> DecodingSettings | None:
    """Return the letters and clip lengths of an earlier job's export, or None if `folder` holds another model."""
    file = folder / DECODING_FILE
    try:
        return msgspec.json.decode(file.read_bytes(), type=DecodingSettings) if file.is_file() else None
    except (msgspec.DecodeError, UnicodeDecodeError, RecursionError) as error:
        raise UnsupportedModelError(f"cannot read {file}: {error}", remedy="export that model again") from error


@torch.no_grad()
def load_head(network: CtcNetwork, folder: Path) -> None:
    """Give a network the head of the export in `folder`, whose letters must be the first of its own."""
    with translate_library_errors(f"load the weights in {folder}"):
        checkpoint = Checkpoint(folder)
        for name, parameter in network.adapter.named_parameters("adapter"):
            stored = checkpoint.read(name)
            stored = stored.transpose(1, 2).flatten(1) if stored.dim() == 3 else stored
            parameter.copy_(stored[tuple(map(slice, parameter.shape))])  # the export pads some with zeros
        weight, bias = checkpoint.read("lm_head.weight"), checkpoint.read("lm_head.bias")
        # A new letter starts as unlikely as the average of the known ones.
        network.lm_head.weight.copy_(weight[1:].mean(dim=0))[: len(weight)] = weight
        network.lm_head.bias.fill_(bias.min())[: len(bias)] = bias
