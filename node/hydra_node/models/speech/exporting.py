"""Write a trained CTC network as a folder that transformers loads as `Wav2Vec2BertForCTC`.

The job may be a stranger's. Every file is therefore made here, from the shapes of the tensors and a checked recipe.
"""

import json
from collections.abc import Mapping
from pathlib import Path
from typing import Annotated, Any

import msgspec
import numpy as np

from hydra_node.compute.engine import serialization
from hydra_node.compute.exact.graph import Array
from hydra_node.compute.exact.weights import Frozen, widen
from hydra_node.errors import UnsupportedModelError
from hydra_node.models.exported.ctc_decoding import DECODING_FILE, SPACE
from hydra_node.models.recipe import WEIGHTS_FILE, ClipLengths, CtcLayout, Letters

FIXED_SETTINGS = {
    "feature_projection_input_dim": 160,
    "hidden_act": "swish",
    "layer_norm_eps": 1e-5,
    "position_embeddings_type": "relative_key",
    "use_intermediate_ffn_before_adapter": False,
}
"""The settings of w2v-BERT 2.0 that a job's encoder must share."""
_BLANK = "<pad>"
_ENCODER, _ADAPTER = "wav2vec2_bert.", "wav2vec2_bert.adapter."
_MAX_PADDED = 1 << 24  # elements of zeros that one layer of the head may gain


class DecodingSettings(msgspec.Struct, frozen=True, kw_only=True):
    """The contents of an export's decoding.json.

    Attributes:
        letters: The character that each output stands for, after the blank.
        clip_lengths: The lengths of the training clips, to which a long recording is cut.
        weight: The power with which the n-gram model's probabilities count.
        bonus: What each written letter adds to the logarithm of a text's probability.
    """

    letters: Letters
    clip_lengths: ClipLengths
    weight: Annotated[float, msgspec.Meta(ge=0, le=4)] = 0.45
    bonus: Annotated[float, msgspec.Meta(ge=-8, le=8)] = 1.0

    def __post_init__(self) -> None:
        if len(self.clip_lengths) != 2:
            raise ValueError("clip_lengths must have usual_seconds and longest_seconds")

    def save(self, folder: Path) -> None:
        """Write these settings into an export's folder."""
        (folder / DECODING_FILE).write_bytes(msgspec.json.format(msgspec.json.encode(self)))


def save_recognizer(layout: CtcLayout, tensors: Mapping[str, Frozen], folder: Path) -> None:
    """Write the model with the `tensors` of a `CtcNetwork` into a folder. The encoder's matrices take 16 bits.

    Raises:
        UnsupportedModelError: The tensors are not those of such a network.
    """
    try:
        config = _config(layout, {name: each.shape for name, each in tensors.items()})
        weights = _encoder_weights(tensors) | _head_weights(tensors, config)
    except (LookupError, ValueError) as error:
        raise UnsupportedModelError(f"the job's tensors are not those of a speech model: {error!r}") from error
    with (folder / WEIGHTS_FILE).open("wb") as file:
        file.writelines(serialization.buffers(weights, {"format": "pt"}))
    tokenizer = {"pad_token": _BLANK, "unk_token": _BLANK, "bos_token": None, "eos_token": None}
    documents = {
        "config.json": config,
        "vocab.json": {letter: index for index, letter in enumerate([_BLANK, *layout.letters.replace(" ", SPACE)])},
        "tokenizer_config.json": {
            "tokenizer_class": "Wav2Vec2CTCTokenizer",
            "word_delimiter_token": SPACE,
            **tokenizer,
        },
        "preprocessor_config.json": {"feature_extractor_type": "SeamlessM4TFeatureExtractor"},
    }
    for name, document in documents.items():
        (folder / name).write_text(json.dumps(document, indent=2), encoding="utf-8", newline="\n")
    DecodingSettings(letters=layout.letters, clip_lengths=layout.clip_lengths).save(folder)


def _config(layout: CtcLayout, shapes: Mapping[str, tuple[int, ...]]) -> dict[str, Any]:
    first = f"{_ENCODER}encoder.layers.0."
    inner, hidden = shapes[f"{first}ffn1.intermediate_dense.weight"]
    outputs, width = shapes["lm_head.weight"]
    layers = sum(name.endswith("residual_conv.weight") for name in shapes)
    if outputs != 1 + len(layout.letters) or layers * width * (inner + width) > _MAX_PADDED:
        raise ValueError("the head has the wrong size")
    return FIXED_SETTINGS | {
        "model_type": "wav2vec2-bert",
        "architectures": ["Wav2Vec2BertForCTC"],
        "dtype": "float32",  # a CPU is slow in float16
        "hidden_size": hidden,
        "intermediate_size": inner,
        "num_hidden_layers": sum(name.endswith(".final_layer_norm.weight") for name in shapes),
        "num_attention_heads": layout.heads,
        "conv_depthwise_kernel_size": shapes[f"{first}conv_module.depthwise_conv.weight"][2],
        "left_max_position_embeddings": layout.left_positions,
        "right_max_position_embeddings": shapes[f"{first}self_attn.distance_embedding.weight"][0]
        - layout.left_positions
        - 1,
        "mask_time_prob": 0.0,
        "add_adapter": True,
        "adapter_act": "gelu",
        "adapter_stride": 1,
        "adapter_kernel_size": shapes["adapter.layers.0.residual_conv.weight"][1] // width,
        "num_adapter_layers": layers,
        "output_hidden_size": width,
        "vocab_size": outputs,
        "pad_token_id": 0,
        "bos_token_id": None,
        "eos_token_id": None,
    }


def _encoder_weights(tensors: Mapping[str, Frozen]) -> dict[str, Array]:
    """Return the encoder's tensors with the adapters merged into them."""
    weights = {}
    for name in (each for each in tensors if each.startswith(_ENCODER) and ".lora_" not in each):
        values = widen(tensors[name])
        layer = name.removesuffix(".weight")
        if f"{layer}.lora_A" in tensors:
            up, down = widen(tensors[f"{layer}.lora_B"]), widen(tensors[f"{layer}.lora_A"])
            if up.ndim != 2 or down.ndim != 2 or (len(up), down.shape[1]) != values.shape:
                raise ValueError(f"the adapter of {name} has the wrong shape")
            values = values + up @ down
        weights[name] = values.astype(np.float16) if values.ndim > 1 else values
    return weights


def _head_weights(tensors: Mapping[str, Frozen], config: Mapping[str, Any]) -> dict[str, Array]:
    """Return the head's tensors, with zeros for the parts of transformers' adapter layers that it does without."""
    weights = {_ENCODER + name: widen(each) for name, each in tensors.items() if name.startswith("adapter.")}
    weights |= {name: widen(tensors[name]) for name in ("lm_head.weight", "lm_head.bias")}
    width, inner = config["output_hidden_size"], config["intermediate_size"]
    for layer in (f"{_ADAPTER}layers.{number}." for number in range(config["num_adapter_layers"])):
        filters = weights[f"{layer}residual_conv.weight"].reshape(2 * width, -1, width).transpose(0, 2, 1)
        weights[f"{layer}residual_conv.weight"] = np.ascontiguousarray(filters)
        shapes = {"ffn.intermediate_dense": (inner, width), "ffn.output_dense": (width, inner)}
        shapes |= {f"self_attn.linear_{each}": (width, width) for each in ("q", "k", "v", "out")}
        for part, shape in {**shapes, "self_attn_conv": filters.shape, "self_attn_layer_norm": (width,)}.items():
            for name, size in ((f"{layer}{part}.weight", shape), (f"{layer}{part}.bias", shape[:1])):
                padded = np.zeros(size, np.float32)
                if name in weights:
                    padded[tuple(map(slice, weights[name].shape))] = weights[name]
                weights[name] = padded
    return weights
