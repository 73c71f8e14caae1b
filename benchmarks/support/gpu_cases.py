"""The models, batches and losses of `benchmarks.gpu`: published shapes with random weights, trained with LoRA.

Example:
    >>> problem = exact_problem(parse("135m-1x256"))
    >>> backends.executor(problem.frozen, "cuda:0").run(problem.graph, problem.inputs[0])

torch and transformers are imported only by the functions that build a model, so that a name is parsed at once.
"""

import math
import re
from collections.abc import Mapping
from dataclasses import dataclass, replace
from typing import TYPE_CHECKING, Any, NamedTuple

import numpy as np

from hydra_node.compute.exact.constants import CODE_BLOCK
from hydra_node.compute.exact.execution import GraphRun
from hydra_node.compute.exact.graph import Array, Graph, Shape
from hydra_node.compute.exact.weights import CompactWeight, Encoding, Frozen, encode, stored_array
from hydra_node.compute.optim.optimizers import unflatten

if TYPE_CHECKING:
    from torch import Tensor

MICRO_BATCHES = 4  # in one step
SPEECH = "wav2vec2-bert"
_SPEECH_FEATURES = 160
_WEIGHT_DEVIATION = 0.02
_NOISE_PERIOD = 1_000_003  # a prime, so that the rows of a matrix do not repeat
_NOISE_SHIFT = 1024  # elements between the starts of two weights, which keeps each aligned


@dataclass(frozen=True)
class Case:
    """A model's architecture and sizes, and the `rows` and `length` in tokens or frames of one micro-batch.

    Hydra stores its frozen weights in so many `bits`. If it `recomputes`, it runs as a job would on a small card.
    """

    name: str
    model_type: str
    rows: int
    length: int
    hidden: int
    intermediate: int
    layers: int
    heads: int
    key_value_heads: int = 0
    vocabulary: int = 0
    is_tied: bool = True
    bits: int = 16
    recomputes: bool = False

    @property
    def rough_bytes(self) -> int:
        """An estimate of the memory that the weights and activations of one gradient take in bfloat16."""
        weights = self.layers * self.hidden * (3 * self.hidden + 3 * self.intermediate)
        weights += 2 * self.vocabulary * self.hidden
        per_token = self.layers * (36 * self.hidden + 8 * self.intermediate) + 14 * self.vocabulary
        return 2 * weights + self.rows * self.length * per_token


CASES = {
    case.name: case
    for case in (
        Case("135m", "llama", 8, 512, 576, 1536, 30, 9, 3, 49152),
        Case("1.5b", "qwen2", 4, 1024, 1536, 8960, 28, 12, 2, 151936),
        Case("8b", "llama", 2, 1024, 4096, 14336, 32, 32, 8, 128256, is_tied=False),
        Case("speech", SPEECH, 8, 250, 1024, 4096, 16, 16),
    )
}


def parse(name: str) -> Case:
    """Return the case with a name such as "8b", "8b-1x512" or "8b-1x512-4bit". Raises ValueError."""
    found = re.fullmatch(r"([^-]+)(?:-([1-9]\d*)x([1-9]\d*))?(?:-(16|8|4)bit)?", name)
    if not found or found[1] not in CASES:
        raise ValueError(f"there is no case {name}; choose {', '.join(CASES)}, or a variant such as 8b-1x512-4bit")
    case = CASES[found[1]]
    case = replace(case, name=name, rows=int(found[2] or case.rows), length=int(found[3] or case.length))
    return replace(case, bits=int(found[4]), recomputes=True) if found[4] else case


def random_model(case: Case, device: str) -> Any:
    """Return the model with random weights on a torch device: its own in bfloat16, and LoRA's in float32."""
    import torch

    with torch.device(device):
        model = _with_lora(case, _base_model(case, torch.bfloat16))
    for name, parameter in model.named_parameters():
        if _is_scale(name):
            parameter.data.fill_(1)
        else:
            parameter.data.normal_(std=_WEIGHT_DEVIATION)
    return model


def hollow_model(case: Case) -> Any:
    """Return the model for tracing, whose frozen matrices each have only one element of memory.

    Meta tensors would not do, because tracing tells tensors apart by their addresses.
    """
    import torch

    def hollow_out(module: object, name: str, parameter: Tensor) -> None:
        # Not a bias, because torch chooses other operators for one that is not contiguous.
        if isinstance(module, torch.nn.Linear | torch.nn.Embedding) and name == "weight":
            parameter.data = torch.zeros(()).expand(parameter.shape)

    with torch.nn.modules.module.register_module_parameter_registration_hook(hollow_out):
        model = _base_model(case, torch.float32)
    return _with_lora(case, model)


def _base_model(case: Case, dtype: Any) -> Any:
    import transformers
    from transformers.initialization import no_init_weights

    settings: dict[str, object] = {
        "hidden_size": case.hidden,
        "intermediate_size": case.intermediate,
        "num_hidden_layers": case.layers,
        "num_attention_heads": case.heads,
    }
    if case.model_type == SPEECH:
        auto_class = transformers.AutoModel
        settings |= {"apply_spec_augment": False, "mask_time_prob": 0}
    else:
        auto_class = transformers.AutoModelForCausalLM
        settings |= {"num_key_value_heads": case.key_value_heads, "vocab_size": case.vocabulary}
        settings |= {"tie_word_embeddings": case.is_tied}
    with no_init_weights():
        model = auto_class.from_config(transformers.AutoConfig.for_model(case.model_type, **settings), dtype=dtype)
    model.tie_weights()  # which is a part of the initialization that was skipped
    return model


def _with_lora(case: Case, model: Any) -> Any:
    import peft

    if case.model_type == SPEECH:
        upper_layers = "|".join(map(str, range(case.layers // 2, case.layers)))
        targets = rf".*layers\.({upper_layers})\..*(linear_[qkv]|linear_out|intermediate_dense|output_dense)"
        lora = peft.LoraConfig(r=4, target_modules=targets)
    else:
        lora = peft.LoraConfig(r=16, target_modules="all-linear")
    return peft.get_peft_model(model, lora).eval()


def _is_scale(name: str) -> bool:
    return "norm" in name and name.endswith("weight")


def micro_batches(case: Case) -> list[dict[str, Tensor]]:
    """Return the random micro-batches of one step: token IDs as "ids", or features of sound as "x"."""
    import torch

    generator = torch.Generator().manual_seed(0)
    shape = (MICRO_BATCHES, case.rows, case.length)
    if case.model_type == SPEECH:
        return [{"x": each} for each in torch.randn(*shape, _SPEECH_FEATURES, generator=generator)]
    return [{"ids": each} for each in torch.randint(case.vocabulary, shape, generator=generator)]


def forward(model: Any, batch: Mapping[str, Tensor]) -> Tensor:
    """Return a language model's logits, or a speech encoder's last states."""
    if "x" in batch:
        return model(batch["x"].to(model.dtype)).last_hidden_state
    return model(input_ids=batch["ids"], use_cache=False).logits


def score(output: Tensor, batch: Mapping[str, Tensor]) -> Tensor:
    """Return the loss of each row, given the result of `forward`."""
    from torch.nn import functional

    if "x" in batch:
        return output[..., :64].float().square().mean((1, 2))
    targets = functional.pad(batch["ids"][:, 1:], (0, 1), value=-100)
    losses = functional.cross_entropy(output.float().flatten(0, 1), targets.flatten(), reduction="none")
    return losses.view_as(targets).mean(1)


def losses(model: Any, batch: Mapping[str, Tensor]) -> Tensor:
    """Run the model on a micro-batch, and return the loss of each row."""
    return score(forward(model, batch), batch)


def _chunked_losses(model: Any, batch: Mapping[str, Tensor]) -> Tensor:
    """Compute `losses` as a job does, with the logits of a few tokens at a time."""
    from torch.nn import functional

    from hydra_node.models.huggingface.tasks.language_modeling import next_token_loss

    targets = functional.pad(batch["ids"][:, 1:], (0, 1), value=-100)
    return next_token_loss(model.get_base_model(), batch["ids"], targets)["loss"] / targets.shape[1]


class TracedCase(NamedTuple):
    """A case's gradient as a graph, before any weight exists.

    Attributes:
        graph: The gradient of one micro-batch.
        known: The frozen inputs that are not random: constants and buffers.
        encodings: How each frozen input is stored.
        trained: The shape of each LoRA weight, by its name in the model.
    """

    graph: Graph
    known: dict[str, Array]
    encodings: dict[str, Encoding]
    trained: dict[str, Shape]


def trace(case: Case) -> TracedCase:
    """Trace the gradient of a case, without memory for its frozen weights."""
    from hydra_node.compute.exact import tracing
    from hydra_node.compute.exact.recomputation import with_recomputation
    from hydra_node.compute.exact.symbolic import to_array
    from hydra_node.models.memory_plan import rounded_encodings

    model = hollow_model(case)
    loss = _chunked_losses if case.recomputes and case.model_type != SPEECH else losses
    traced = tracing.trace_gradient(model, loss, micro_batches(case)[0])
    known = traced.constants | {f"state/{name}": to_array(buffer) for name, buffer in model.named_buffers()}
    encodings = dict.fromkeys(known, Encoding.FLOAT32)
    trained = {}
    for name, parameter in model.named_parameters():
        if parameter.requires_grad:
            trained[name] = tuple(parameter.shape)
        else:
            encodings[f"state/{name}"] = Encoding.BFLOAT16 if parameter.dim() > 1 else Encoding.FLOAT32
    read = {name: encoding for name, encoding in encodings.items() if name in traced.graph.inputs}
    matrices = {name: traced.graph.inputs[name].shape for name in read if read[name] is Encoding.BFLOAT16}
    read |= rounded_encodings([traced.graph], matrices, case.bits)
    return TracedCase(with_recomputation(traced.graph) if case.recomputes else traced.graph, known, read, trained)


class ExactProblem(NamedTuple):
    """All that one of Hydra's executors needs for a step of a case.

    Attributes:
        graph: The gradient of one micro-batch.
        frozen: The inputs with which to create the executor.
        inputs: The other inputs of each micro-batch. All have the same arrays of LoRA weights, as in a job.
        totals: The arrays to which the outputs are added: "loss", and views of `gradient`.
        gradient: The accumulated gradient as one vector.
    """

    graph: Graph
    frozen: dict[str, Frozen]
    inputs: list[dict[str, Array]]
    totals: dict[str, Array]
    gradient: Array

    @property
    def runs(self) -> list[GraphRun]:
        """The step, as the argument of `Executor.accumulate_in_order`."""
        return [GraphRun(self.graph, each, self.totals) for each in self.inputs]


def exact_problem(case: Case, *, overlap: bool = True) -> ExactProblem:
    """Trace a case, and give it random weights and micro-batches.

    With `overlap`, all frozen matrices are windows on one array of noise, which is quick and takes the host's memory
    only for the largest. A GPU copies each of them anyway, but a CPU would profit from its cache.
    """
    from hydra_node.compute.exact.symbolic import to_array

    traced = trace(case)
    noise = np.random.default_rng(0).normal(0, _WEIGHT_DEVIATION, _NOISE_PERIOD).astype(np.float32)
    parameters = np.resize(noise, sum(map(math.prod, traced.trained.values())))
    weights = unflatten(parameters, traced.trained, "state/")
    shares = np.full(case.rows, 1 / (MICRO_BATCHES * case.rows), np.float32)
    inputs = [
        {f"batch/{name}": to_array(tensor) for name, tensor in batch.items()}
        | {"weight": shares, "key": np.arange(case.rows, dtype=np.int32)}
        | weights
        for batch in micro_batches(case)
    ]
    gradient = np.zeros_like(parameters)
    totals = unflatten(gradient, traced.trained, "gradient/") | {"loss": np.zeros((), np.float32)}
    return ExactProblem(traced.graph, _frozen_inputs(traced, noise, overlap), inputs, totals, gradient)


def _frozen_inputs(traced: TracedCase, noise: Array, overlap: bool) -> dict[str, Frozen]:
    shapes = {name: traced.graph.inputs[name].shape for name in traced.encodings}
    length = max(map(math.prod, shapes.values())) + _NOISE_SHIFT * len(shapes)
    period = noise[: len(noise) // CODE_BLOCK * CODE_BLOCK]
    streams = {
        each: np.resize(
            stored_array(encode(period if each.is_lossy else noise, each)).view(np.uint8), each.nbytes(length)
        )
        for each in set(traced.encodings.values()) - {Encoding.FLOAT32}
    }
    frozen: dict[str, Frozen] = {}
    for place, (name, shape) in enumerate(shapes.items()):
        encoding = traced.encodings[name]
        if name in traced.known:
            frozen[name] = traced.known[name]
        elif encoding in streams:
            weight = CompactWeight.of_buffer(
                encoding, streams[encoding].data, shape, encoding.nbytes(place * _NOISE_SHIFT)
            )
            frozen[name] = weight if overlap else replace(weight, codes=weight.codes.copy())
        elif _is_scale(name):
            frozen[name] = np.ones(shape, np.float32)
        else:
            frozen[name] = noise[place:][: math.prod(shape)].reshape(shape).copy()
    return frozen
