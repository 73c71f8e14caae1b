"""Exact inference agrees with ordinary inference, and gives the same bits on every machine."""

import hashlib
from typing import Any

import pytest
import torch
import transformers
from transformers.models.t5.modeling_t5 import T5Attention

from hydra_node.inference.arithmetic import MAX_NORM, ExactArithmetic, InexactOperationError, log_sum_exp, quantize
from tests.support.machines import start_machine

TEXT = {"vocab_size": 99, "hidden_size": 96, "num_hidden_layers": 2, "num_attention_heads": 3, "intermediate_size": 200}
IMAGE = {"hidden_size": 96, "num_hidden_layers": 2, "num_attention_heads": 3, "image_size": 28, "patch_size": 7}
CONFIGS = {
    "bert": TEXT,
    "xlm-roberta": TEXT,
    "gpt2": {"vocab_size": 99, "n_embd": 96, "n_layer": 2, "n_head": 3, "use_cache": False},
    "t5": {"vocab_size": 99, "d_model": 96, "d_ff": 200, "num_layers": 2, "feed_forward_proj": "gated-gelu"},
    "vit": IMAGE | {"intermediate_size": 200},
    "dinov2": IMAGE,
}


def pattern(*shape: int, salt: int = 0) -> torch.Tensor:
    """Return integers from 2 to 98 that, unlike torch's random numbers, are the same with every instruction set."""
    data = hashlib.shake_128(bytes([salt % 256])).digest(torch.Size(shape).numel())
    return torch.frombuffer(bytearray(data), dtype=torch.uint8).long().view(shape) % 97 + 2


def build(kind: str) -> tuple[torch.nn.Module, torch.Tensor]:
    model = transformers.AutoModel.from_config(transformers.AutoConfig.for_model(kind, **CONFIGS[kind])).eval()
    for salt, weight in enumerate(model.parameters()):
        weight.data = (pattern(*weight.shape, salt=salt) - 50) / 512 + (weight.dim() == 1 and bool((weight == 1).all()))
    return model, pattern(6, 3, 28, 28) / 64 if "patch_size" in CONFIGS[kind] else pattern(6, 21)


def forward(model: Any, inputs: torch.Tensor) -> Any:
    more = {"decoder_input_ids": inputs[:, :1], "use_cache": False} if model.config.is_encoder_decoder else {}
    return model(inputs, **more).last_hidden_state


@torch.inference_mode()
def run(model: torch.nn.Module, inputs: torch.Tensor, batch: int) -> torch.Tensor:
    with ExactArithmetic({}):
        return torch.cat([forward(model, part) for part in inputs.split(batch)])


def digests(threads: int, batch: int) -> list[bytes]:
    torch.set_num_threads(threads)
    outputs = (run(*build(kind), batch) for kind in CONFIGS)
    return [
        hashlib.sha256((torch.cat([each, log_sum_exp(each)], -1) + 0).numpy().tobytes()).digest() for each in outputs
    ]


@pytest.mark.parametrize("kind", CONFIGS)
def test_result_is_close_to_that_of_ordinary_inference(kind: str) -> None:
    model, inputs = build(kind)
    expected = forward(model, inputs)
    assert (run(model, inputs, 6) - expected).norm() < 0.02 * expected.norm()


@pytest.mark.slow
@pytest.mark.parametrize(("instruction_set", "threads", "batch"), [("sse4", 1, 1), ("avx2", 2, 4)])
def test_instruction_set_threads_and_batch_size_change_no_bit(instruction_set: str, threads: int, batch: int) -> None:
    with start_machine(instruction_set) as machine:
        assert machine.submit(digests, threads, batch).result() == digests(torch.get_num_threads(), 6)


@pytest.mark.parametrize("width", [1, 7, 384, 8192])
def test_no_row_exceeds_the_norm_that_keeps_sums_exact(width: int) -> None:
    rows = torch.full((4, width), 0.49 / 45)  # rounds to zero in the first quantization
    rows[0, 0], rows[1], rows[2], rows[3] = 1, 0, 3e30, torch.linspace(-1, 1, width)
    assert quantize(rows).integers.double().norm(dim=1).max() <= MAX_NORM < 2**12


def test_t5_assigns_its_usual_buckets_to_relative_positions() -> None:
    bucket, positions = T5Attention._relative_position_bucket, torch.arange(-200, 200)
    with torch.inference_mode(), ExactArithmetic({}):
        exact = bucket(positions)
    assert exact.equal(bucket(positions))


def test_model_with_an_inexact_operation_is_refused() -> None:
    config = transformers.AutoConfig.for_model("bert", **TEXT, hidden_act="silu")
    with pytest.raises(InexactOperationError, match="silu"):
        run(transformers.AutoModel.from_config(config).eval(), pattern(1, 4), 1)
