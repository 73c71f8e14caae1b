"""Any module, loss and data become a job whose gradient is PyTorch's, or are refused with the reason."""

import numpy as np
import pandas as pd
import pytest
import torch
from safetensors.torch import load_model
from torch import nn
from torch.nn import functional
from torch.utils.data import TensorDataset

from harness.planning import plan_request
from harness.single_process import train_single
from hydra_node.compute.engine.model import FlatModel
from hydra_node.compute.engine.state import checkpoint_buffers
from hydra_node.compute.exact.seeding import seeded
from hydra_node.compute.inputs import open_program, open_samples
from hydra_node.errors import HydraError
from hydra_node.jobs import trained_model
from hydra_node.models.options import TrainingOptions
from tests.support.training.exports import export_folder
from tests.support.training.validation import measured

RANDOM = np.random.default_rng(0)
X = RANDOM.normal(size=(40, 3))
Y = (X[:, 0] > 0).astype(np.int64)


def plan(ipfs, module, loss, data, padding=None, **chosen):
    options = TrainingOptions(**{"steps": 4, "batch": 8, "validation_split": 0.0} | chosen)
    return plan_request(ipfs, model=module, loss=loss, data=data, training=options, padding=padding or {}).spec


def classify(module, batch):
    return functional.cross_entropy(module(batch["x"]), batch["y"], reduction="none")


def linear() -> nn.Module:
    with seeded(0):
        return nn.Linear(3, 2)


def assert_same_gradient(ipfs, spec, module, losses) -> None:
    program = open_program(ipfs, spec)
    computed = FlatModel.of(program).gradient(open_samples(ipfs, program).read_all())
    trainable = [each for each in module.parameters() if each.requires_grad]
    expected = torch.cat([each.flatten() for each in torch.autograd.grad(losses.mean(), trainable)])
    assert computed.loss == pytest.approx(losses.mean().item(), rel=1e-2)
    assert np.linalg.norm(computed.vector - expected.numpy()) < 1e-2 * expected.norm()


def test_a_dataset_of_tuples_reaches_the_loss_as_tuples_with_their_types(ipfs):
    def loss(module, batch):
        features, labels, counted = batch
        losses = functional.cross_entropy(module(features), labels, reduction="none")
        return torch.where(counted, losses, 0.0)

    data = TensorDataset(torch.tensor(X, dtype=torch.float32), torch.tensor(Y), torch.tensor(X[:, 1] > 0))
    module = linear()
    assert_same_gradient(ipfs, plan(ipfs, module, loss, data), module, loss(module, data[:]))


def test_rows_are_paired_by_position_whatever_the_index_of_a_pandas_column(ipfs):
    module = linear()
    spec = plan(ipfs, module, classify, {"x": X, "y": pd.Series(Y, index=RANDOM.permutation(len(Y)))})
    assert_same_gradient(ipfs, spec, module, classify(module, {"x": torch.tensor(X).float(), "y": torch.tensor(Y)}))
    with pytest.raises(HydraError, match="dict"):
        plan(ipfs, module, classify, pd.DataFrame({"x": X[:, 0], "y": Y}))


def test_a_loss_that_fails_in_eval_mode_is_refused_with_that_reason(ipfs):
    def loss(module, batch):
        return {True: classify(module, batch)}[module.training]

    with pytest.raises(HydraError, match="eval mode"):
        plan(ipfs, linear(), loss, {"x": X, "y": Y})


def test_sequences_of_any_length_are_padded_with_the_sponsors_value(ipfs):
    def loss(module, batch):
        logits = (module(batch["tokens"]) * (batch["tokens"] != 9).unsqueeze(2)).sum(dim=1)
        return functional.cross_entropy(logits, batch["y"], reduction="none")

    tokens = [RANDOM.integers(9, size=1 + index % 20) for index in range(40)]
    with seeded(0):
        module = nn.Embedding(10, 2)
    spec = plan(ipfs, module, loss, {"tokens": tokens, "y": Y}, padding={"tokens": 9})
    padded = nn.utils.rnn.pad_sequence(list(map(torch.tensor, tokens)), batch_first=True, padding_value=9)
    assert len(open_program(ipfs, spec).manifest.buckets) > 1
    assert_same_gradient(ipfs, spec, module, loss(module, {"tokens": padded, "y": torch.tensor(Y)}))


def test_the_export_loads_into_the_sponsors_module(ipfs, tmp_path):
    def build() -> nn.Module:
        module = nn.Sequential(nn.Linear(3, 8).requires_grad_(False), nn.BatchNorm1d(8).eval(), nn.Linear(8, 2))
        module[1].running_var.fill_(0.75)  # as if pretrained
        module.register_buffer("scratch", torch.ones(1), persistent=False)
        return module

    torch.manual_seed(0)  # the loss on eight held-out rows does not fall from every initialization
    spec = plan(ipfs, build(), classify, {"x": X, "y": Y}, steps=40, lr=0.1, validation_split=0.2)
    program = open_program(ipfs, spec)
    parameters = train_single(program, *open_samples(ipfs, program).split(spec)).parameters
    trained = trained_model.TrainedModel(
        1, spec, ipfs.add(b"".join(checkpoint_buffers(program, parameters, spec.steps)))
    )
    export_folder(ipfs, trained, tmp_path / "out")
    assert "measured only for the job's sponsor" in (tmp_path / "out" / "README.md").read_text()
    metrics = measured(ipfs, trained).metrics
    assert metrics["after"]["loss"] < metrics["before"]["loss"] and "accuracy" not in metrics["after"]
    loaded = build()  # with other random weights, also in its frozen layer
    load_model(loaded, tmp_path / "out" / "model.safetensors")
    assert (loaded(torch.tensor(X, dtype=torch.float32)).argmax(dim=1).numpy() == Y).mean() > 0.85


def branching(module, batch):
    if batch["x"].sum() > 0:
        return classify(module, batch)
    return 2 * classify(module, batch)


def fourier(module, batch):
    return classify(module, {"x": torch.fft.fft(batch["x"]).real, "y": batch["y"]})


@pytest.mark.parametrize(
    ("loss", "data", "reason"),
    [
        (classify, {"x": X, "y": np.append(Y[1:], 2)}, "sample 39: Target 2 is out of bounds"),
        (classify, {"x": np.where(X[7, 1] == X, np.nan, X), "y": Y}, "sample 7, field 'x' is NaN"),
        (classify, {"x": X, "y": Y[1:]}, "one row per sample"),
        (classify, {"x": X, "y": [[0], [0, 1]] * 20}, "pass padding="),
        (classify, {"x": ["text"] * 40, "y": Y}, "tokenize texts"),
        (lambda module, batch: classify(module, batch).mean(), {"x": X, "y": Y}, 'use reduction="none"'),
        (lambda module, batch: classify(module, batch) / 0, {"x": X, "y": Y}, "not finite"),
        (branching, {"x": X, "y": Y}, r"test_custom_modules\.py"),
        (fourier, {"x": X, "y": Y}, "fft"),
    ],
)
def test_what_cannot_be_trained_is_refused_with_the_reason(ipfs, loss, data, reason):
    with pytest.raises(HydraError, match=reason):
        plan(ipfs, linear(), loss, data)


@pytest.mark.parametrize("register", ["register_hook", "register_post_accumulate_grad_hook"])
def test_a_gradient_hook_is_not_lost_with_the_copy_of_the_module(ipfs, register):
    module = linear()
    getattr(module.weight, register)(torch.zeros_like)
    with pytest.raises(HydraError, match="'weight' has a gradient hook"):
        plan(ipfs, module, classify, {"x": X, "y": Y})


def test_a_penalty_on_the_original_module_is_not_taken_for_a_constant(ipfs):
    original = linear()
    with pytest.raises(HydraError, match="requires grad"):
        plan(ipfs, original, lambda *given: classify(*given) + original.weight.square().sum(), {"x": X, "y": Y})


@pytest.mark.slow
def test_a_loss_may_switch_its_adapters_off_for_a_reference(ipfs, tmp_path):
    import peft
    import transformers

    from tests.support.training.pretrained import save_model

    base = transformers.AutoModelForCausalLM.from_pretrained(save_model("llama", tmp_path), dtype=torch.float32)
    module = peft.get_peft_model(base, peft.LoraConfig(target_modules="all-linear", init_lora_weights=False)).eval()

    def margin(model, batch):
        def likelihood(ids):
            logits = model(ids, use_cache=False).logits[:, :-1]
            return -functional.cross_entropy(logits.mT, ids[:, 1:], reduction="none").sum(1)

        return likelihood(batch["chosen"]) - likelihood(batch["rejected"])

    def loss(model, batch):
        with torch.no_grad(), model.disable_adapter():
            reference = margin(model, batch)
        return -functional.logsigmoid(margin(model, batch) - reference)

    data = {name: torch.randint(200, (16, 6)) for name in ("chosen", "rejected")}
    assert_same_gradient(ipfs, plan(ipfs, module, loss, data), module, loss(module, data))
