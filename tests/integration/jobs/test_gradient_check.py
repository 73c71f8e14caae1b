"""A job that would not train like plain torch is refused before it is stored, and rounding alone never is."""

import itertools
import random

import pytest
import torch
from torch import nn
from torch.nn import functional
from torch.utils.checkpoint import checkpoint

from harness.planning import store_and_check
from hydra_node.compute.engine.program import Program
from hydra_node.compute.exact.lowering import OPERATORS, layers, pointwise
from hydra_node.compute.exact.seeding import seeded
from hydra_node.datasets import sharded
from hydra_node.datasets.columns import Column
from hydra_node.errors import HydraError
from hydra_node.models import custom, gradient_check
from hydra_node.models.compiler import draft_model
from hydra_node.models.options import TrainingOptions
from tests.support.hub import require_model
from tests.support.ipfs.datasets import picture
from tests.support.seeds import SEED
from tests.support.training.pretrained import save_model

with seeded(SEED):
    TABLE = {"x": torch.randn(64, 6), "y": torch.arange(64) % 3}
    TEXTS = {"x": [torch.randint(1, 9, (2 + row % 22,)) for row in range(64)], "y": TABLE["y"]}


@pytest.fixture(autouse=True)
def _seed():
    torch.manual_seed(SEED)


def check_draft(ipfs, drafted, options):
    return store_and_check(ipfs, drafted, options)[1]


@pytest.fixture
def check(ipfs):
    def check(module, loss, data=TABLE, micro_batch=4, **more):
        options = TrainingOptions(micro_batch=micro_batch, **more)
        padding = {"x": 0} if data is TEXTS else {}
        drafted = custom.draft(ipfs, module, loss, data, options, padding=padding, license_name="none")
        return check_draft(ipfs, drafted, options)

    return check


def network(*middle):
    return nn.Sequential(nn.Linear(6, 16), *middle, nn.GELU(), nn.Linear(16, 3))


def entropy(logits, batch):
    return functional.cross_entropy(logits, batch["y"], reduction="none")


def classify(module, batch):
    return entropy(module(batch["x"]), batch)


def bag_of_words(module, batch):
    return entropy((module(batch["x"]) * (batch["x"] > 0)[..., None]).sum(1), batch)


def in_batch_negatives(module, batch):
    similarities = module(batch["x"]) @ module(batch["x"].flip(1)).T
    return entropy(similarities, {"y": torch.arange(len(similarities))})


def slightly_centered(module, batch):
    logits = module(batch["x"])
    return entropy(logits - 0.003 * logits.mean(0), batch)


def mixed_only_backward(module, batch):
    logits = module(batch["x"])
    return entropy(logits + logits.mean(0) - logits.mean(0).detach(), batch)


def divided_by_size(module, batch):
    return classify(module, batch) / len(batch["y"])


@pytest.mark.parametrize("dropout", [0.0, pytest.param(0.5, marks=pytest.mark.slow)])
@pytest.mark.parametrize("micro_batch", [1, 16])
@pytest.mark.parametrize("loss", [in_batch_negatives, slightly_centered, mixed_only_backward, divided_by_size])
def test_a_loss_that_mixes_samples_is_refused(check, loss, micro_batch, dropout):
    with pytest.raises(HydraError, match="depends on the other samples"):
        check(network(nn.Dropout(dropout)), loss, micro_batch=micro_batch)


def test_a_loss_that_mixes_only_rare_samples_is_refused(check):
    def ranks_positives_first(module, batch):
        scores, is_positive = module(batch["x"])[:, 0], batch["y"]
        pairs = is_positive[:, None] * (1 - is_positive) * functional.softplus(scores - scores[:, None])
        return scores.square() + pairs.sum(1)

    for rows, positive in [(400, 0), (400, 100), (400, 399), (3000, 5), (3000, 1500)]:
        data = {"x": torch.randn(rows, 6), "y": (torch.arange(rows) == positive).float()}
        with pytest.raises(HydraError, match="depends on the other samples"):
            check(network(), ranks_positives_first, data, micro_batch=16, validation_split=0)


@pytest.mark.parametrize("micro_batch", [4, 64])
@pytest.mark.parametrize("seed", range(4))
def test_a_branch_that_python_takes_now_and_then_is_refused(check, seed, micro_batch):
    coin = random.Random(seed)

    def drops_the_input(module, batch):
        return entropy(module(batch["x"] * (coin.random() > 0.1)), batch)

    with pytest.raises(HydraError, match="one call to the next"):
        check(network(), drops_the_input, micro_batch=micro_batch)


def test_a_costly_model_is_compared_on_two_micro_batches(check, monkeypatch):
    monkeypatch.setattr(gradient_check, "MAX_OPERATIONS", 0)
    monkeypatch.setattr(gradient_check, "MAX_BACKWARD_OPERATIONS", 0)
    found = check(network(), classify)
    assert (found.samples, found.micro_batches) == (6, 2)
    with pytest.raises(HydraError, match="depends on the other samples"):
        check(network(), in_batch_negatives, micro_batch=1)


def test_torchs_own_error_in_a_softmax_over_a_vocabulary_is_no_reason_to_refuse(check):
    """torch adds the probabilities one after another, and so loses all that are tiny beside a likely token's."""
    unlikely = torch.full((60_000,), -16.8)

    def over_a_vocabulary(module, batch):
        logits = module(batch["x"]) * 0.1 + torch.tensor([0.0, -6.0, -6.0])
        return entropy(torch.cat([logits, unlikely.expand(len(logits), -1)], dim=1), {"y": batch["y"] * 0})

    assert check(network(), over_a_vocabulary).distance < 0.01


def test_padding_must_be_masked(check):
    assert not check(nn.Embedding(9, 3), bag_of_words, TEXTS).warnings()
    with pytest.raises(HydraError, match="mask the padding"):
        check(nn.Embedding(9, 3), lambda module, batch: entropy(module(batch["x"]).mean(1), batch), TEXTS)


class RunningMean(nn.Module):
    mean = 0.0

    def forward(self, x):
        result = x - self.mean
        self.mean = 0.99 * self.mean + 0.01 * x.detach().mean(0)
        return result


class ScaledByFirstBatch(nn.Module):
    def forward(self, x):
        if not hasattr(self, "scale"):
            self.scale = x.detach().abs().max()
        return x / self.scale


class WarmUp(nn.Module):
    calls = 0

    def forward(self, x):
        self.calls += 1
        return x * min(1, self.calls / 1000)


class PythonNoise(nn.Module):
    def forward(self, x):
        return x * random.uniform(0.9, 1.1)


class Overflow(nn.Module):
    def forward(self, x):
        return x * (torch.arange(16) * 2_000_000_011 % 7)


@pytest.mark.parametrize("layer", [RunningMean, ScaledByFirstBatch, WarmUp, PythonNoise, Overflow])
def test_what_a_trace_cannot_see_is_refused(check, layer):
    with pytest.raises(HydraError, match=r"one call to the next|another function"):
        check(network(layer()), classify)


class Adapter(nn.Sequential):
    """Like LoRA's, its first layer has no gradient at the initial weights."""

    def __init__(self):
        super().__init__(nn.Linear(16, 2), nn.Tanh(), nn.Linear(2, 16, bias=False))
        nn.init.zeros_(self[2].weight)

    def forward(self, x):
        return x + super().forward(x)


FAULTS = {
    "gelu_backward": lambda gradient, values: pointwise.gelu_backward(gradient, values) * 1.002,
    "tanh_backward": lambda gradient, result: gradient * (1 - result),
    "native_layer_norm": lambda values, shape, _weight, bias, eps: layers.layer_norm(values, shape, None, bias, eps),
}


@pytest.mark.parametrize("operator", FAULTS)
def test_a_wrong_lowering_is_refused_even_if_it_is_slight_or_hidden_by_the_initial_weights(
    check, monkeypatch, operator
):
    module = network(Adapter(), nn.LayerNorm(16), nn.Dropout(0.1))
    assert check(module, classify, micro_batch=16).distance < 0.005
    monkeypatch.setitem(OPERATORS, operator, FAULTS[operator])
    with pytest.raises(HydraError, match="another function"):
        check(module, classify, micro_batch=16)


def test_a_fault_in_only_the_longest_bucket_is_refused(check):
    def loss(module, batch):
        is_faulty = torch.compiler.is_compiling() and batch["x"].shape[1] > 16
        return bag_of_words(module, batch) * (1.1 if is_faulty else 1)

    with pytest.raises(HydraError, match="another function"):
        check(nn.Embedding(9, 3), loss, TEXTS)


def test_wrongly_weighted_micro_batches_are_refused(check, monkeypatch):
    cut = Program.micro_batches

    def weigh_equally(program, samples):
        batches = list(cut(program, samples))
        for batch in batches:
            batch.inputs["weight"][: batch.samples] = 1 / (len(batches) * batch.samples)
        return batches

    monkeypatch.setattr(Program, "micro_batches", weigh_equally)
    with pytest.raises(HydraError, match="divided into micro-batches"):
        check(network(), classify)


def test_a_loss_without_a_gradient_is_refused(check):
    with pytest.raises(HydraError, match="is zero"):
        check(network(), lambda module, batch: classify(module, batch).round())


@pytest.mark.slow
def test_random_draws_are_no_difference_whatever_axis_holds_the_samples(check):
    def loss(module, batch):
        embedding, recurrent, encoder = module
        states, _ = recurrent(embedding(batch["x"].T))
        states = checkpoint(encoder, states, src_key_padding_mask=batch["x"] == 0, use_reentrant=False)
        noisy = states[0] + 0.1 * torch.randn_like(states[0])
        return entropy(functional.gumbel_softmax(noisy), batch)

    encoder = nn.TransformerEncoderLayer(8, 2, 16, activation="gelu")
    module = nn.ModuleList([nn.Embedding(9, 8), nn.LSTM(8, 8, 2, dropout=0.2), encoder])
    assert check(module, loss, TEXTS).distance < 0.01


def test_a_model_that_amplifies_rounding_is_accepted_with_a_warning(check):
    found = check(network(), lambda module, batch: (10_000 * module(batch["x"])).sin().sum(1))
    assert found.distance > 0.1
    assert f"{found.distance:.0%}" in found.warnings()[0].message


def test_batch_normalization_needs_measured_statistics(check):
    module = network(nn.BatchNorm1d(16))
    for batches in (1, 50):
        with pytest.raises(HydraError, match=r"'1' is untrained.*GroupNorm"):
            check(module.eval(), classify)
        for x in itertools.repeat(TABLE["x"], batches):
            module.train()(x)
    assert check(module.eval(), classify).frozen_batch_norms == 1
    assert check(network(nn.GroupNorm(2, 16)), classify).frozen_batch_norms == 0


def check_transformer(ipfs, model, kind, **chosen):
    inputs: list[bytes | str] = [picture(color) for color in ("red", "navy", "olive")]
    if kind == "text":
        inputs = ["Rain is likely.", "The ferry leaves at nine, unless the wind turns north again tonight.", "Why?"]
    columns = [Column("x", kind), Column("y", "category", "label", names=("a", "b", "c"))]
    data = sharded.write(ipfs, columns, ({"x": inputs[n % 3], "y": n % 3} for n in range(24)), license_name="none")
    options = TrainingOptions(micro_batch=2, **chosen)
    return check_draft(ipfs, draft_model(ipfs, str(model), data, options, print), options)


@pytest.mark.slow
def test_a_config_with_batch_normalization_is_refused_and_the_remedy_is_not(ipfs, tmp_path):
    import transformers

    (tmp_path / "preprocessor_config.json").write_text('{"image_processor_type": "ViTImageProcessor", "size": 32}')
    transformers.MobileNetV2Config(depth_multiplier=0.25).save_pretrained(tmp_path)
    with pytest.raises(HydraError, match=r"untrained.*ConvNeXt"):
        check_transformer(ipfs, tmp_path, "image")
    transformers.ConvNextConfig(hidden_sizes=[8] * 4, depths=[1] * 4).save_pretrained(tmp_path)
    assert not check_transformer(ipfs, tmp_path, "image").warnings()


@pytest.mark.slow
def test_an_architecture_that_reads_its_padding_is_accepted_with_a_warning(ipfs, tmp_path):
    import transformers

    sizes = {"hidden_size": 16, "embedding_size": 16, "intermediate_size": 16, "num_attention_heads": 2}
    config = transformers.ConvBertConfig(vocab_size=300, num_hidden_layers=2, initializer_range=0.3, **sizes)
    config.save_pretrained(tmp_path)
    assert "reads_padding" in [each.kind for each in check_transformer(ipfs, tmp_path, "text").warnings()]


@pytest.mark.slow
def test_a_language_model_that_sees_the_token_that_it_should_predict_is_refused(ipfs, tmp_path):
    save_model("llama", tmp_path, is_causal=False)
    rows = ({"text": f"Ferry {number}"} for number in range(10, 34))  # equally long, so that none is padded
    data = sharded.write(ipfs, [Column("text", "text")], rows, license_name="none")
    options = TrainingOptions(micro_batch=2)
    with pytest.raises(HydraError, match="reads later tokens"):
        check_draft(ipfs, draft_model(ipfs, str(tmp_path), data, options, print), options)


@pytest.mark.slow
@pytest.mark.timeout(900)
def test_pretrained_models_that_are_sensitive_to_rounding_are_accepted(ipfs):
    pythia, resnet = "EleutherAI/pythia-70m", "microsoft/resnet-50"
    require_model(pythia)
    require_model(resnet)
    assert check_transformer(ipfs, pythia, "text").distance > 0.02
    assert check_transformer(ipfs, resnet, "image", image_size=64).frozen_batch_norms == 53


@pytest.mark.parametrize(("steep_rows", "warns"), [(2, False), (24, True)])
def test_only_what_rounding_does_to_most_samples_is_worth_a_warning(check, steep_rows, warns):
    def on_a_ridge(module, batch):
        first, second = module(batch["x"])[:, :2].unbind(1)
        # The two inputs differ by less than a product's rounding, and only some rows depend on that difference.
        return (first + batch["y"] * 3000 * (second - module(batch["x"] * (1 + 1e-4 * batch["x"]))[:, 1])).square()

    data = {"x": torch.randn(24, 6), "y": (torch.arange(24) < steep_rows).float()}
    assert bool(check(network(), on_a_ridge, data, micro_batch=1, validation_split=0).warnings()) == warns
