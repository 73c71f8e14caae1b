"""What is specific to Whisper: its encoder on clips shorter than 30 seconds, its settings for decoding, and its sizes.

All settings are saved in forms that plain transformers loads.
"""

import json
import math
from collections.abc import Sequence, Set
from pathlib import Path
from typing import Any

import numpy as np
import transformers
from torch import Tensor
from torch.nn import functional

from hydra_node.errors import UnsupportedModelError
from hydra_node.models.huggingface.tasks.text import load_tokenizer
from hydra_node.models.recipe import Variant

_KEPT_SETTINGS = (
    *("bos_token_id", "eos_token_id", "pad_token_id", "decoder_start_token_id", "no_timestamps_token_id"),
    *("prev_sot_token_id", "is_multilingual", "lang_to_id", "task_to_id"),
)
_RARE_PERCENTILE = 98  # beyond which a clip's length or pace is taken for a mistake, such as a recording that ran on
_MAX_LENGTH_RATIO = 2  # or one speaker's long recordings would keep the export from cutting at pauses
_PACE_HEADROOM = 1.25  # for speakers who are faster than any in the data
_SPARE_TOKENS = 16
_SIZES = {"openai/whisper-tiny": (4, 384, 2), "openai/whisper-base": (6, 512, 3), "openai/whisper-small": (12, 768, 4)}
"""For each usual Whisper model: the encoder's layers, their width, and the least `--memory` in GB.

The memory does not depend on the data, because every job pads some clips to 30 seconds.
"""
_ATTENTION_WIDTH = 384
"""The width at which the products with a layer's weights take as long as the rest of the layer, which grows slower."""


def encode_sound(model: Any, features: Tensor) -> Any:
    """Run Whisper's encoder on log-mel `features` (B, mel bins, frames) of any length up to 30 seconds.

    The encoder's own `forward` refuses everything but 30 seconds, so its layers are called one by one.

    Returns:
        The hidden states, of shape (B, frames / 2, width).
    """
    encoder = model.get_encoder()
    convolved = functional.gelu(encoder.conv1(features.to(encoder.conv1.bias.dtype)))
    hidden = functional.gelu(encoder.conv2(convolved)).transpose(1, 2).contiguous()
    hidden = hidden + encoder.embed_positions.weight[: hidden.shape[1]]
    for layer in encoder.layers:
        hidden = layer(hidden, None)
    return encoder.layer_norm(hidden)


def load_processor(model: Any, folder: Path) -> Any:
    """Return a `WhisperProcessor` with the tokenizer in `folder` and a feature extractor that suits the model."""
    extractor = transformers.WhisperFeatureExtractor(model.config.num_mel_bins)
    tokenizer = load_tokenizer(folder)
    tokenizer.english_spelling_normalizer = None  # a further file, which only scores English benchmarks
    tokenizer.clean_up_tokenization_spaces = False  # it would change " ?" in French and " 's" in Dutch
    return transformers.WhisperProcessor(extractor, tokenizer)


def language_tokens(model: Any) -> dict[str, int]:
    """Return the ID of Whisper's token for each language, by a code such as "gu". An English-only model has none."""
    tokens = getattr(model.generation_config, "lang_to_id", None) or {}
    return {name.strip("<|>"): token for name, token in tokens.items()}


def prefix_tokens(model: Any, language: str | None) -> list[int]:
    """Return the IDs of the control tokens with which Whisper's decoder starts a transcript in `language`.

    Raises:
        UnsupportedModelError: The model's generation settings are missing or outdated.
    """
    settings = model.generation_config
    if not hasattr(settings, "no_timestamps_token_id"):
        raise UnsupportedModelError(
            "the model's generation_config.json is missing or outdated",
            remedy="copy that file from the Whisper model from which it was trained",
        )
    task = [language_tokens(model)[language], settings.task_to_id["transcribe"]] if language else []
    return [settings.decoder_start_token_id, *task, settings.no_timestamps_token_id]


def configure_decoding(model: Any, language: str | None, tokens: Set[int] | None) -> list[int] | None:
    """Replace a Whisper model's `generation_config`, so that its export transcribes in the way that the job trains it
    to.

    Args:
        model: A Whisper model. If an earlier job has trained it, it keeps the tokens that the earlier job allowed.
        language: The code of the language token, or None for an English-only model.
        tokens: The only token IDs that the transcripts need, or None for all.

    Returns:
        The token IDs that the model may write, in ascending order, or None if it may write all.
    """
    inherited = model.generation_config.to_diff_dict()
    settings = {name: inherited[name] for name in _KEPT_SETTINGS if name in inherited}
    if language:
        settings |= {"language": language, "task": "transcribe"}
    settings["num_beams"] = 1  # or a pipeline would search with five, and disagree with `generate`

    # Whisper's own list forbids quotes, colons and other characters that the transcripts may have.
    text_tokens = set(range(settings["eos_token_id"] + 1))  # all later ones are control tokens
    allowed = text_tokens if tokens is None else text_tokens & tokens
    model.config.is_continued = hasattr(model.config, "clip_lengths")
    if model.config.is_continued:
        allowed |= text_tokens.difference(inherited.get("suppress_tokens", ()))
    # For audio beyond the window, transformers insists on timestamps, which the job has not trained. With only the
    # first one allowed, it transcribes one whole window after another, and skips nothing.
    first_timestamp = settings["no_timestamps_token_id"] + 1
    settings["suppress_tokens"] = sorted(set(range(model.config.vocab_size)) - allowed - {first_timestamp})
    # After two timestamps in a row, transformers goes back to the time that they name, and would never finish.
    settings["bad_words_ids"] = [[first_timestamp, first_timestamp]]
    settings["begin_suppress_tokens"] = []  # Whisper's has the lone space, with which some scripts' words begin
    model.generation_config = transformers.GenerationConfig(**settings)
    model.config.forced_decoder_ids = model.config.suppress_tokens = model.config.begin_suppress_tokens = None
    return None if allowed == text_tokens else sorted(allowed)


def allow_all_tokens(folder: Path) -> None:
    """Lift the limit on the vocabulary in an export of Whisper from before training, so that it can be scored fairly.

    Only training teaches a model to spell with the job's few tokens. Limited to them, the base model would score far
    worse than it is. A model from an earlier job has had that training, and keeps its limit.
    """
    if json.loads((folder / "config.json").read_bytes()).get("is_continued"):
        return
    file = folder / "generation_config.json"
    settings = json.loads(file.read_bytes())
    settings["suppress_tokens"] = [token for token in settings["suppress_tokens"] if token > settings["eos_token_id"]]
    file.write_text(json.dumps(settings, indent=2), encoding="utf-8", newline="\n")


def record_clip_lengths(model: Any, seconds: Sequence[float], tokens: Sequence[int]) -> None:
    """Save in a Whisper model's config how long its training clips are, given each one's `seconds` and number of
    `tokens`.

    `exported.recognizer` cuts long recordings to such lengths. The limits on tokens stop a model that repeats itself.
    """
    usual, longest = np.percentile(seconds, [50, _RARE_PERCENTILE])
    longest = min(longest, _MAX_LENGTH_RATIO * usual)
    pace = _PACE_HEADROOM * np.percentile(np.divide(tokens, seconds), _RARE_PERCENTILE)
    found = {"usual_seconds": usual, "longest_seconds": longest, "tokens_per_second": pace}
    earlier = getattr(model.config, "clip_lengths", {})  # an earlier job's model can still hear that job's clips
    lengths = {name: math.ceil(10 * max(value, earlier.get(name, 0))) / 10 for name, value in found.items()}
    model.config.clip_lengths = lengths

    # A pipeline has one limit for all clips. With max_new_tokens, every call would log a warning.
    wanted = max(2 * max(tokens), lengths["tokens_per_second"] * lengths["longest_seconds"]) + _SPARE_TOKENS
    model.generation_config.max_length = min(model.config.max_target_positions, math.ceil(wanted))


def compare_sizes(config: Any) -> list[Variant]:
    """Estimate the memory of whisper-tiny, -base and -small, and their training time relative to this `config`."""

    def work(layers: int, width: int) -> int:
        return layers * width * (width + _ATTENTION_WIDTH)

    planned = work(config.encoder_layers, config.d_model)
    costs = {name: (work(layers, width) / planned, memory) for name, (layers, width, memory) in _SIZES.items()}
    return [
        Variant(model=name, is_planned=cost == 1, relative_cost=cost, gigabytes=memory, fits_tabs=True)
        for name, (cost, memory) in costs.items()
    ]
