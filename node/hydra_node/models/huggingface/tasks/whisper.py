"""Fit a Whisper model's window, language and decoding to a job, in ways that plain transformers loads.

Whisper pads every clip to a window of 30 seconds, and its encoder computes all of it. A job shortens the window. The
model learns to expect that length, so the export keeps it: in its config, and in its feature extractor.
"""

from collections.abc import Callable
from pathlib import Path
from typing import Any

import torch
import transformers
from torch import nn
from transformers.models.whisper.modeling_whisper import sinusoids

from hydra_node.datasets import audio
from hydra_node.errors import UnsupportedModelError
from hydra_node.models.huggingface.tasks.text import load_tokenizer

POSITIONS_PER_SECOND = 50
_KEPT_SETTINGS = (
    *("bos_token_id", "eos_token_id", "pad_token_id", "decoder_start_token_id", "no_timestamps_token_id"),
    *("prev_sot_token_id", "is_multilingual", "lang_to_id", "task_to_id"),
)


def window_seconds(model: Any) -> int:
    """Return how much sound a model reads at once."""
    return int(model.config.max_source_positions // POSITIONS_PER_SECOND)


def resize_window(model: Any, seconds: int) -> None:
    """Make a model read `seconds` of sound at once. Positions that an earlier job has cut off are computed again."""
    encoder = model.get_encoder()
    count = seconds * POSITIONS_PER_SECOND
    kept = encoder.embed_positions.weight[:count]
    further = sinusoids(count, model.config.d_model)[len(kept) :]
    encoder.embed_positions = nn.Embedding(count, model.config.d_model, device="meta")
    encoder.embed_positions.weight = nn.Parameter(torch.cat([kept, further.to(kept.dtype)]), requires_grad=False)
    encoder.max_source_positions = model.config.max_source_positions = count


def load_processor(model: Any, folder: Path) -> Any:
    """Return the tokenizer in `folder`, together with a feature extractor for the model's window."""
    extractor = transformers.WhisperFeatureExtractor(model.config.num_mel_bins, chunk_length=window_seconds(model))
    tokenizer = load_tokenizer(folder)
    tokenizer.english_spelling_normalizer = None  # a further file, which only scores English benchmarks
    tokenizer.clean_up_tokenization_spaces = False  # it would change " ?" in French and " 's" in Dutch
    return transformers.WhisperProcessor(extractor, tokenizer)


def language_tokens(model: Any) -> dict[str, int]:
    """Return the token of each language by its code, such as "gu". An English-only model has none."""
    tokens = getattr(model.generation_config, "lang_to_id", None) or {}
    return {name.strip("<|>"): token for name, token in tokens.items()}


def prefix_tokens(model: Any, language: str | None) -> list[int]:
    """Return the tokens that precede a transcript, as `generate` writes them. Raises UnsupportedModelError."""
    settings = model.generation_config
    if not hasattr(settings, "no_timestamps_token_id"):
        raise UnsupportedModelError(
            "the model's generation_config.json is missing or outdated",
            remedy="copy that file from the Whisper model from which it was trained",
        )
    task = [language_tokens(model)[language], settings.task_to_id["transcribe"]] if language else []
    return [settings.decoder_start_token_id, *task, settings.no_timestamps_token_id]


def fit_decoding(model: Any, tokenizer: Any, language: str | None) -> None:
    """Replace a model's `generation_config`, so that it transcribes in `language` as it was trained to."""
    inherited = model.generation_config.to_diff_dict()
    settings = {name: inherited[name] for name in _KEPT_SETTINGS if name in inherited}
    if 0 < inherited.get("max_length", 0) < model.config.max_target_positions:  # an earlier job's limit
        settings["max_length"] = inherited["max_length"]
    if language:
        settings |= {"language": language, "task": "transcribe"}
    settings["num_beams"] = 1  # or a pipeline would search with five, and disagree with `generate`

    # Whisper's own list forbids quotes, colons and other characters that the transcripts may have. This one forbids
    # only control tokens. For audio beyond the window, transformers insists on timestamps, which the job has not
    # trained. With only the first one allowed, it transcribes one whole window after another, and skips nothing.
    first_timestamp = settings["no_timestamps_token_id"] + 1
    control_tokens = range(tokenizer.eos_token_id + 1, model.config.vocab_size)
    settings["suppress_tokens"] = [token for token in control_tokens if token != first_timestamp]
    settings["begin_suppress_tokens"] = []  # Whisper's has the lone space, with which some scripts' words begin
    model.generation_config = transformers.GenerationConfig(**settings)
    model.config.forced_decoder_ids = model.config.suppress_tokens = model.config.begin_suppress_tokens = None


def transcriber(model: Any, folder: Path) -> Callable[[audio.Clip], str]:
    """Return a function that transcribes a clip with the export in `folder`, through transformers' own pipeline."""
    processor = load_processor(model, folder)
    pipeline = transformers.AutomaticSpeechRecognitionPipeline(
        model.float(), processor.feature_extractor, processor.tokenizer, device="cpu"
    )
    return lambda clip: str(pipeline(audio.to_waveform(clip))["text"]).strip()
