"""No input of a held-out sample is trained on, whatever the task."""

import json
from types import SimpleNamespace

import numpy as np
import pytest
import torch
from torch import nn

from hydra_node.compute.data.samples import Samples
from hydra_node.compute.inputs import open_program, open_samples
from hydra_node.datasets import importing, sharded
from hydra_node.datasets.readers import ReadOptions
from hydra_node.errors import HydraError
from hydra_node.jobs.inputs import JobInputs
from hydra_node.jobs.planning.plan import plan
from hydra_node.jobs.request import JobRequest
from hydra_node.models import custom
from hydra_node.models.compiler import draft_model
from hydra_node.models.options import TrainingOptions
from tests.support.ipfs.datasets import picture, write_files
from tests.support.training.pretrained import save_model

INPUTS, COPIES = 10, 3


def words(number):
    return [("good", "bad")[int(bit)] for bit in f"{number:04b}"]


def text(number):
    return " ".join(words(number))


def chat(*texts):
    return {"messages": [{"role": ("user", "assistant")[n % 2], "content": each} for n, each in enumerate(texts)]}


# The model, and copy `k` of the row with input `n`. Copies differ in all but their input.
KINDS = {
    "classes": ("bert", lambda n, k: {"text": text(n).upper() if k else text(n), "label": "abc"[k]}),
    "photos": ("vit", lambda n, k: {"image": f"{n}.png", "label": "abc"[k]}),
    "answers": ("gpt2", lambda n, k: {"prompt": text(n), "completion": text(k)}),
    "windows": ("gpt2", lambda n, _: {"text": text(n) * 7}),
    "continued questions": ("llama", lambda n, k: chat(f"What follows {n}?", "a", *["more", "b"] * k)),
    "continued chats": ("llama", lambda n, k: chat("Hi", "Hi", str(n), "a", *["more", "b"] * k)),
}


def sides(ipfs, drafted):
    """Return the stored training and validation samples."""
    stored = sharded.open_dataset(ipfs, drafted.dataset)
    parts = Samples({"at": np.arange(len(stored))}).split(SimpleNamespace(**drafted.schedule))
    return [stored.take(part.read_all().tensors["at"]) for part in parts]


@pytest.fixture
def split(ipfs, tmp_path):
    def split(model, rows, **options):
        if model != "mlp":
            model = str(save_model(model, tmp_path / model))
        (tmp_path / "rows.json").write_text(json.dumps(rows))
        data = importing.create(ipfs, str(tmp_path / "rows.json"), ReadOptions(), license_name="none", report=print)
        return sides(ipfs, draft_model(ipfs, model, data, TrainingOptions(**options), print))

    return split


@pytest.mark.parametrize("kind", KINDS)
def test_copies_stay_on_one_side(split, tmp_path, kind):
    model, make_row = KINDS[kind]
    write_files(tmp_path, {f"{n}.png": picture(f"#{n}00") for n in range(INPUTS)})
    rows = [make_row(n, k) for k in range(COPIES) for n in range(INPUTS)]
    train, held_out = ({each["row"] for each in side} for side in split(model, rows, validation_split=0.3))
    assert train and held_out and train | held_out == set(range(len(rows)))
    assert not {row % INPUTS for row in train} & {row % INPUTS for row in held_out}


def test_a_table_keeps_every_row_and_holds_out_only_new_ones(split):
    rows = [{"x": n + 0.5, "label": label} for label in "abcd" for n in range(150)]
    train, held_out = ({(each["input"].item(), each["label"]) for each in side} for side in split("mlp", rows))
    assert len(train) + len(held_out) == 600 and 30 <= len(held_out) <= 90
    assert not dict(train).keys() & dict(held_out).keys()


def test_the_inputs_of_a_sponsors_own_loss_are_told_from_its_labels(ipfs):
    def loss(module, batch):
        return (module(batch["user"]) * module(batch["item"]) - batch["wanted"]).square().sum(1)

    numbers = np.arange(200)
    data = {"wanted": np.random.default_rng(0).random((200, 8)), "user": numbers % 5, "item": numbers % 8}
    drafted = custom.draft(ipfs, nn.Embedding(8, 8), loss, data, TrainingOptions(), padding={}, license_name="none")
    train, held_out = ({(each["user"].item(), each["item"].item()) for each in side} for side in sides(ipfs, drafted))
    assert len(train) + len(held_out) == 40 and 1 <= len(held_out) <= 8 and not train & held_out


class Scaled(nn.Module):
    def __init__(self):
        super().__init__()
        self.scale, self.layer = nn.Parameter(torch.ones(())), nn.Linear(1, 1)

    def forward(self, x, y):
        return (self.scale * self.layer(x)[:, 0] - y).square()


MEASURED = {"x": np.arange(200.0)[:, None] % 50, "y": np.random.default_rng(0).random(200)}
PAIRS = list(zip(MEASURED["x"], MEASURED["y"], strict=True))
OWN_LOSSES = {
    "the label passes through the module": (MEASURED, "x", lambda module, batch: module(**batch)),
    "the label comes first": ([pair[::-1] for pair in PAIRS], "1", lambda module, batch: module(*batch[::-1])),
    "no layer is called": (PAIRS, "0", lambda module, batch: (module.scale * batch[0][:, 0] - batch[1]).square()),
    "no layer is called on a mapping": (
        MEASURED,
        "x",
        lambda module, batch: ((batch["x"] @ module.layer.weight.T)[:, 0] - batch["y"]).square(),
    ),
}


@pytest.mark.parametrize("kind", OWN_LOSSES)
def test_an_input_that_was_measured_several_times_stays_on_one_side(ipfs, kind):
    data, name, loss = OWN_LOSSES[kind]
    request = JobRequest(model=Scaled(), loss=loss, data=data, training=TrainingOptions(steps=2))
    spec = plan(request, JobInputs({}, []), ipfs, print).spec
    parts = open_samples(ipfs, open_program(ipfs, spec)).split(spec)
    train, held_out = (set(part.read_all().tensors[name].ravel()) for part in parts)
    assert held_out and len(train) + len(held_out) == 50 and not train & held_out


def test_half_of_the_inputs_are_held_out_only_on_request(split):
    rows = [{"x": 0.5, "label": "a"}, {"x": 1.5, "label": "b"}] * 20
    assert list(map(len, split("mlp", rows))) == [40, 0]
    assert list(map(len, split("mlp", rows, validation_split=0.1))) == [20, 20]
    with pytest.raises(HydraError, match="nothing can be held out"):
        split("mlp", [row | {"x": 0.5} for row in rows], validation_split=0.1)
