"""Run a language model with LoRA adapters, and also its *reference*, which is the same model without them.

If the architecture allows it, each layer runs for both before the next one does. The graph then consists of equal
layers, of which only a few have to be traced; see `layer_stack`.
"""

import contextlib
from collections.abc import Callable, Iterator
from typing import Any

import torch
from torch import Tensor, nn
from transformers.modeling_outputs import BaseModelOutputWithPast

from hydra_node.models.huggingface.layer_stack import REPEATING_TYPES
from hydra_node.models.huggingface.tasks.language_modeling import replacing_forward


def with_and_without_adapters(model: Any, compute: Callable[[Any], Tensor]) -> tuple[Tensor, Tensor]:
    """Return `compute(model)` for peft's `model`, and the same without its adapters, which has no gradient.

    `compute` must call the model's decoder once, and only the decoder's layers may have adapters.
    """
    if model.config.model_type not in REPEATING_TYPES:
        with torch.no_grad(), model.disable_adapter():
            reference = compute(model)
        return compute(model), reference

    decoder = model.get_decoder()
    hidden: Tensor | None = None

    def run_reference(layer: nn.Module, args: tuple[Any, ...], kwargs: dict[str, Any], _output: Tensor) -> None:
        nonlocal hidden
        embeddings, *others = args
        with torch.no_grad(), _without_adapters(layer):
            hidden = layer.forward(embeddings if hidden is None else hidden, *others, **kwargs)

    def finish_reference(*_args: Any, **_kwargs: Any) -> Any:
        return BaseModelOutputWithPast(last_hidden_state=decoder.norm(hidden))

    with contextlib.ExitStack() as hooks:
        for layer in decoder.layers:
            hooks.enter_context(layer.register_forward_hook(run_reference, prepend=True, with_kwargs=True))
        trained = compute(model)
    with torch.no_grad(), replacing_forward(decoder, finish_reference):
        return trained, compute(model)


@contextlib.contextmanager
def _without_adapters(layer: nn.Module) -> Iterator[None]:
    adapted: list[Any] = [each for each in layer.modules() if hasattr(each, "lora_A")]
    for each in adapted:
        each.enable_adapters(False)
    try:
        yield
    finally:
        for each in adapted:
            each.enable_adapters(True)
