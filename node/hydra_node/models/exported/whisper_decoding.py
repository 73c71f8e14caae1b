"""Transcribe recordings of any length with an exported Whisper model. Its card and `predict.py` copy this code."""

from collections.abc import Sequence
from typing import Any

from hydra_node.models.exported.recognizer import RATE, amplify, split_at_pauses


def token_limit(piece: Any, lengths: dict[str, float]) -> int:
    """Return the most tokens to generate for a `piece` of sound, which stops a model that keeps repeating itself.

    `lengths` is `clip_lengths` from the model's config.json.
    """
    return min(440, 16 + round(lengths["tokens_per_second"] * len(piece) / RATE))


def transcribe(model: Any, processor: Any, sounds: Sequence[Any]) -> list[str]:
    """Transcribe recordings of any length with a fine-tuned Whisper model, and return one text for each.

    Args:
        model: The exported model, as transformers loads it.
        processor: The model's processor.
        sounds: The recordings, each as one channel of float32 samples at 16 kHz.
    """
    lengths = model.config.clip_lengths
    groups = [split_at_pauses(sound, lengths) for sound in sounds]
    pieces = sorted((piece for group in groups for piece in group), key=len)
    texts = {}
    for start in range(0, len(pieces), 8):  # pieces of similar length take about equally many tokens
        batch = pieces[start : start + 8]
        inputs = processor(
            list(map(amplify, batch)), sampling_rate=RATE, return_tensors="pt", return_attention_mask=True
        )
        written = model.generate(**inputs, max_length=token_limit(batch[-1], lengths))
        for piece, tokens in zip(batch, written, strict=True):
            texts[id(piece)] = processor.decode(tokens[: token_limit(piece, lengths)], skip_special_tokens=True)
    return ["".join(texts[id(piece)] for piece in group).strip() for group in groups]
