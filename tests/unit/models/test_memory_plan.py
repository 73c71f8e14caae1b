"""A job gets the fastest plan that fits the sponsor's machine, and gives up precision only when nothing else helps."""

import functools
import itertools

import numpy as np
import pytest
import torch
import transformers

from harness.browser_jobs import random_samples
from hydra_node.compute.data.feeds import Feed
from hydra_node.compute.engine import profiler
from hydra_node.compute.engine.manifest import Bucket
from hydra_node.compute.engine.model import FlatModel
from hydra_node.compute.engine.program import load_program
from hydra_node.compute.exact.seeding import seeded
from hydra_node.compute.exact.weights import Encoding
from hydra_node.errors import InvalidOptionError
from hydra_node.models import compiler
from hydra_node.models.draft import token_loss
from hydra_node.models.huggingface import base_model
from hydra_node.models.huggingface.tasks import language_modeling
from hydra_node.models.huggingface.tasks.language_modeling import language_loss
from hydra_node.models.huggingface.tasks.text import PADDING, token_label_feed
from hydra_node.models.memory_plan import JOB_SHARE, Budget, candidate_plans
from hydra_node.models.options import InvalidRequestError, TrainingOptions
from hydra_node.models.recipe import Task, TransformersRecipe
from hydra_node.system.memory import CARD_SHARE
from tests.support.training.digits import digits_spec

VOCABULARY = 8000
FEEDS = [
    Feed(name="input", dtype="int32", minimum=0, maximum=VOCABULARY - 1, padding=PADDING),
    token_label_feed(VOCABULARY),
]


def language_model(kind="llama", rank=1, **settings):
    """Return a model whose weights were published in bfloat16."""
    sizes = {"hidden_size": 64, "num_hidden_layers": 4, "num_attention_heads": 2, "vocab_size": VOCABULARY}
    with seeded(0):
        model = transformers.AutoModelForCausalLM.from_config(
            transformers.AutoConfig.for_model(kind, **sizes, **settings)
        )
        return base_model.select_trainable(model.bfloat16().float(), TransformersRecipe(Task.CAUSAL_LM, rank)).eval()


@functools.cache
def traced(rank=1, buckets=(8, 64)):
    module = language_model(rank=rank, intermediate_size=2048)
    return compiler.trace(module, language_loss, FEEDS, [Bucket.of(length, rows=2) for length in buckets])


def written(folder, plan):
    folder.mkdir()
    return load_program(digits_spec(**traced().write(folder, plan)._asdict()), folder.iterdir())


@pytest.mark.slow
def test_smaller_machines_get_slower_plans_with_the_same_gradient(tmp_path):
    plans = []
    machine_bytes = 1e9
    with pytest.raises(InvalidRequestError, match="pass --memory 1"):
        while True:
            plan = traced().fastest_plan(Budget(machine_bytes, weight_bits=16))
            program = written(tmp_path / str(len(plans)), plan)
            needed = profiler.state_bytes(program.spec, profiler.TRAINER_VECTORS) + profiler.executor_bytes(
                [graph for pair in program.graphs.values() for graph in pair], plan.encodings, plan.cache_weights
            )
            assert needed <= 1.01 * JOB_SHARE * machine_bytes  # the execution trace adds a few nodes
            plans.append((plan, program))
            machine_bytes = 0.98 * needed / JOB_SHARE

    (fastest, program), *_ = plans
    assert fastest.cache_weights
    assert not fastest.recomputed
    assert not fastest.slowdowns(has_frozen_weights=True)
    assert Encoding.BFLOAT16 in fastest.encodings.values()
    smallest, _ = plans[-1]
    assert not smallest.cache_weights
    assert len(smallest.slowdowns(has_frozen_weights=True)) == 2
    assert smallest.slowdowns(has_frozen_weights=False) == ["recompute activations"]
    assert smallest.recomputed == {64}, "the short bucket needs no recomputation"

    samples = random_samples(program, 4, np.random.default_rng(0))
    expected = FlatModel.of(program).gradient(samples)
    for _, program in plans:
        found = FlatModel.of(program).gradient(samples)
        assert (found.vector.tobytes(), found.trace.tobytes()) == (expected.vector.tobytes(), expected.trace.tobytes())


def refusal(budget):
    with pytest.raises(InvalidRequestError) as caught:
        traced().fastest_plan(budget)
    return str(caught.value)


def test_a_refusal_advises_no_memory_above_the_networks_ceiling():
    batch_bytes = int(JOB_SHARE * 1e9)
    assert "pass --memory 2, " in refusal(Budget(1e9, batch_bytes, ceiling_bytes=2e9))
    hopeless = refusal(Budget(1e9, batch_bytes, ceiling_bytes=1e9))
    assert "pass --memory" not in hopeless
    assert "validators may have only 1 GB" in hopeless


def smallest_plan(bits):
    *_, plan = candidate_plans(traced().graphs, traced().frozen, bits=bits)
    return plan


def machine_for(plan):
    parameters = sum(tensor.size for tensor in traced().trainable.values())
    return (profiler.vector_bytes(parameters) + plan.nbytes + 1) / JOB_SHARE


def test_a_job_gets_the_most_bits_that_fit_its_machine():
    machines = {bits: machine_for(smallest_plan(bits)) for bits in (16, 8, 4)}
    assert [traced().fastest_plan(Budget(size)).bits for size in machines.values()] == [16, 8, 4]
    assert [traced().fastest_plan(Budget(machines[bits] - 100)).bits for bits in (16, 8)] == [8, 4]
    assert traced().fastest_plan(Budget(aimed_bytes=1)).bits == 16
    assert "even with frozen weights in 4 bits" in refusal(Budget(machines[4] - 100))
    assert "remove --weight-bits" in refusal(Budget(machines[4], weight_bits=8))


def test_a_job_gets_the_most_bits_that_fit_its_card():
    plans = [traced().fastest_plan(Budget(device_bytes=1e9))]
    with pytest.raises(InvalidRequestError, match=r"does not fit a card .* in 4 bits"):
        while True:
            plans.append(traced().fastest_plan(Budget(device_bytes=(plans[-1].device_bytes - 1) / CARD_SHARE)))
            assert plans[-1].device_bytes < plans[-2].device_bytes
    assert [bits for bits, _ in itertools.groupby(plan.bits for plan in plans)] == [16, 8, 4]
    assert not plans[0].recomputed and plans[-1].recomputed


def test_a_program_in_4_bits_keeps_its_embeddings_in_8_and_has_nearly_the_same_loss(tmp_path):
    plans = {bits: traced().fastest_plan(Budget(weight_bits=bits)) for bits in (16, 4)}
    layers = {name.split(".")[-2] for name, each in plans[4].encodings.items() if each is Encoding.BLOCK8}
    assert layers == {"embed_tokens", "lm_head"}
    exact, rounded = (written(tmp_path / str(bits), plan) for bits, plan in plans.items())
    assert rounded.spec.frozen_bytes < 0.4 * exact.spec.frozen_bytes
    samples = random_samples(exact, 2, np.random.default_rng(0))
    expected, found = (FlatModel.of(program).gradient(samples) for program in (exact, rounded))
    assert found.loss != expected.loss and found.loss == pytest.approx(expected.loss, rel=0.01)


def test_bits_that_cannot_apply_are_refused():
    with pytest.raises(InvalidOptionError, match="16, 8 or 4"):
        TrainingOptions(weight_bits=5)
    unfrozen = traced()._replace(frozen={})
    with pytest.raises(InvalidRequestError, match="--weight-bits has no effect"):
        unfrozen.fastest_plan(Budget(weight_bits=8))


def test_jobs_on_one_base_model_store_the_same_weights(tmp_path, monkeypatch):
    monkeypatch.setattr("hydra_node.compute.engine.program.FROZEN_FILE_BYTES", 1 << 20)
    contents = []
    for program in (traced(), traced(rank=2, buckets=(16,))):
        folder = tmp_path / str(len(contents))
        folder.mkdir()
        program.write(folder, program.fastest_plan(Budget()))
        contents.append([path.read_bytes() for path in sorted(folder.glob("frozen-*"))])
    assert len(contents[0]) > 3
    assert contents[0][:-1] == contents[1][:-1]


@pytest.mark.parametrize(
    ("kind", "settings"),
    [
        ("llama", {"intermediate_size": 32}),
        ("gemma2", {"intermediate_size": 32, "head_dim": 8, "num_key_value_heads": 2, "final_logit_softcapping": 0.1}),
        ("opt", {"ffn_dim": 32, "word_embed_proj_dim": 32}),
        ("gpt2", {}),
    ],
)
def test_the_loss_in_chunks_is_the_models_own(kind, settings, monkeypatch):
    monkeypatch.setattr(language_modeling, "CHUNK_TOKENS", 8)
    monkeypatch.setattr(language_modeling, "MAX_WHOLE_LOGITS", 0)
    model = language_model(kind, **settings)
    tokens = torch.randint(VOCABULARY, (3, 7), generator=torch.Generator().manual_seed(0))
    logits = model(input_ids=tokens).logits
    targets = tokens.roll(1).where(tokens % 3 > 0, logits.argmax(2)).where(tokens % 4 > 0, -100)
    heights = []
    model.get_output_embeddings().register_forward_hook(lambda _layer, _inputs, output: heights.append(output.shape[1]))
    for _ in range(2):
        torch.testing.assert_close(
            language_modeling.next_token_loss(model, tokens, targets), token_loss(logits, targets)
        )
    assert heights == list(itertools.chain([8, 8, 5], [8, 8, 5]))

    heights.clear()
    responses = targets.where(torch.arange(7) >= torch.tensor([[4], [6], [7]]), -100)
    with_slots = language_modeling.next_token_loss(model, tokens, responses, slots=3)
    torch.testing.assert_close(with_slots, token_loss(logits, responses))
    assert sum(heights) == 9


def test_a_model_whose_decoder_is_its_output_layer_gets_its_loss_as_a_whole(monkeypatch):
    monkeypatch.setattr(language_modeling, "CHUNK_TOKENS", 8)
    monkeypatch.setattr(language_modeling, "MAX_WHOLE_LOGITS", 0)
    model = language_model("modernbert-decoder", intermediate_size=32, pad_token_id=0)
    tokens = torch.arange(21).view(3, 7)
    expected = token_loss(model(input_ids=tokens).logits, tokens)
    torch.testing.assert_close(language_modeling.next_token_loss(model, tokens, tokens), expected)


@pytest.mark.parametrize(("long_samples", "keeps_cache"), [(1, True), (50, False)])
def test_a_few_long_samples_do_not_slow_all_others(long_samples, keeps_cache):
    lengths = [8] * 100 + [64] * long_samples
    fastest, second, *_ = candidate_plans(traced().graphs, traced().frozen, lengths)
    assert second.nbytes < fastest.nbytes and second.cache_weights == keeps_cache
    assert second.recomputed == ({64} if keeps_cache else set())
