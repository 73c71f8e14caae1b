"""What a speech job would take with each size of Whisper, so that its sponsor can choose without planning all three."""

from typing import Any

from hydra_node.models.recipe import ModelSize

_SIZES = {"openai/whisper-tiny": (4, 384, 2), "openai/whisper-base": (6, 512, 3), "openai/whisper-small": (12, 768, 4)}
"""The encoder's layers and their width, and the least `--memory` in GB .

The memory does not depend on the data, because every job has some windows of 30 seconds.
"""
_ATTENTION_WIDTH = 384
"""The width at which the products with a layer's weights take as long as the rest of the layer, which grows slower."""


def compare_sizes(config: Any) -> list[ModelSize]:
    """Return the usual sizes of Whisper, beside the model that has this transformers `config`."""

    def work(layers: int, width: int) -> int:
        return layers * width * (width + _ATTENTION_WIDTH)

    planned = work(config.encoder_layers, config.d_model)
    return [ModelSize(name, work(layers, width) / planned, memory) for name, (layers, width, memory) in _SIZES.items()]
