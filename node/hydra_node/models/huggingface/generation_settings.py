"""Give an exported model generation settings under which it can write what it was trained to write.

A base model's settings suit its former task. bart-large-cnn, for example, must write 56 tokens and never repeat three,
so it would follow a perfectly learned title with nonsense. Training ignores these settings, and no score reveals that.
"""

from typing import Any

import numpy as np
import torch
import transformers

from hydra_node.models.options import Note

# These choose among the model's likely texts. Any other setting may forbid or penalize a trained response.
_KEPT = ("bos_token_id", "eos_token_id", "pad_token_id", "num_beams", "do_sample", "use_cache")
_KEPT_FOR_SAMPLING = ("temperature", "top_k", "top_p", "min_p")
_NOT_REPORTED = {"transformers_version", "max_length", "max_new_tokens", "output_attentions", "output_hidden_states"}


def fit_generation(model: Any, tokenizer: Any, capacity: int, note: Note) -> None:
    """Replace the `generation_config` of a model that writes text.

    Args:
        model: The transformers model.
        tokenizer: The job's tokenizer, with its languages, and its length limit as `model_max_length`.
        capacity: The most tokens that the model can read.
        note: Receives the names of the settings that are dropped.
    """
    inherited = model.generation_config.to_diff_dict()
    kept = _KEPT + _KEPT_FOR_SAMPLING if inherited.get("do_sample") else _KEPT
    settings = {name: inherited[name] for name in kept if name in inherited}
    if model.config.is_encoder_decoder:
        settings |= _decoder_tokens(model, tokenizer)
    if model.config.is_encoder_decoder or 2 * tokenizer.model_max_length <= capacity:
        settings["max_new_tokens"] = tokenizer.model_max_length
    else:  # a prompt and that many new tokens could run out of positions
        settings["max_length"] = capacity
    model.generation_config = transformers.GenerationConfig(**settings)

    dropped = sorted(name for name in inherited.keys() - settings.keys() - _NOT_REPORTED if not name.startswith("_"))
    if dropped:
        note(f"the export drops generation settings of the base model's former task: {', '.join(dropped)}")


def _decoder_tokens(model: Any, tokenizer: Any) -> dict[str, Any]:
    """Return the settings with which a decoder begins and ends a text as it does in training."""
    inherited = model.generation_config
    target = tokenizer(text_target="a")["input_ids"]
    start = getattr(model.config, "decoder_start_token_id", inherited.decoder_start_token_id)
    if model.config.model_type in ("mbart", "plbart"):  # these start from the target's language
        start = int(model.prepare_decoder_input_ids_from_labels(torch.tensor([target]))[0, 0])
    settings: dict[str, Any] = {"decoder_start_token_id": start}

    added = tokenizer(text_target="")["input_ids"]
    if added[:1] == target[:1] != [tokenizer.eos_token_id]:  # BART's <s>, or NLLB's target language
        settings["forced_bos_token_id"] = target[0]
    if tokenizer.eos_token_id not in (None, *np.ravel(inherited.eos_token_id)):
        settings["eos_token_id"] = tokenizer.eos_token_id
    # OPUS-MT was pretrained without a padding token, so it has never learned to avoid it.
    if inherited.bad_words_ids == [[tokenizer.pad_token_id]]:
        settings["bad_words_ids"] = inherited.bad_words_ids
    return settings
