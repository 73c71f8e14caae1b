"""Give an exported model generation settings under which it can write what it was trained to write.

A base model's settings suit its former task. With a `min_length` of 56, for example, it would follow a perfectly
learned title with nonsense. Training ignores these settings, and no score reveals that.
"""

from typing import Any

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
        tokenizer: The job's tokenizer, with its length limit as `model_max_length`.
        capacity: The most tokens that the model can read.
        note: Receives the names of the settings that are dropped.
    """
    inherited = model.generation_config.to_diff_dict()
    kept = _KEPT + _KEPT_FOR_SAMPLING if inherited.get("do_sample") else _KEPT
    settings = {name: inherited[name] for name in kept if name in inherited}
    if 2 * tokenizer.model_max_length <= capacity:
        settings["max_new_tokens"] = tokenizer.model_max_length
    else:  # a prompt and that many new tokens could run out of positions
        settings["max_length"] = capacity
    model.generation_config = transformers.GenerationConfig(**settings)

    dropped = sorted(name for name in inherited.keys() - settings.keys() - _NOT_REPORTED if not name.startswith("_"))
    if dropped:
        note(f"the export drops generation settings of the base model's former task: {', '.join(dropped)}")
