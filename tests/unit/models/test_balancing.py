"""Groups count equally in training, while every row is stored once and the validation split stays as it was."""

from collections import Counter
from types import SimpleNamespace

import numpy as np
import pytest

from hydra_node.compute.data.samples import Samples
from hydra_node.datasets import sharded
from hydra_node.datasets.readers import ReadOptions
from hydra_node.errors import HydraError
from hydra_node.models.balancing import count_draws, find_groups
from hydra_node.models.hyperparameters import Defaults, schedule
from hydra_node.models.options import TrainingOptions
from hydra_node.models.sample_order import open_spool
from hydra_node.roles.sponsor.jobs.training_data import gather
from tests.support.ipfs.datasets import Memory


def sides(groups, held_out, **options):
    """Return the numbers of the rows in the training and the validation split."""
    validation_rows = np.random.default_rng(0).choice(len(groups), held_out, replace=False)
    with open_spool() as spool:
        for number, group in enumerate(groups):
            spool.add(number, [{"row": number}], group)
        ordered = spool.arrange(validation_rows, TrainingOptions(**options), print)
        stored = [sample["row"] for sample in ordered.samples]
    assert sorted(stored) == list(range(len(groups)))
    spec = SimpleNamespace(seed=1, validation_split=(held_out + 0.5) / len(groups), repeats=ordered.repeats)
    return [side.read_all().tensors["row"].tolist() for side in Samples({"row": np.array(stored)}).split(spec)]


@pytest.mark.parametrize("held_out", [0, 30])
def test_groups_are_drawn_equally_often_and_no_row_changes_sides(held_out):
    groups = "a" * 200 + "b" * 73 + "c" * 12
    plain_train, plain_validation = sides(groups, held_out)
    train, validation = sides(groups, held_out, balance_by=["x"])
    assert validation == plain_validation and set(train) == set(plain_train)
    largest = sum(groups[row] == "a" for row in plain_train)
    assert Counter(groups[row] for row in train) == dict.fromkeys("abc", largest)


@pytest.mark.parametrize(("largest", "rows", "draws"), [(50, 1, 10), (50, 5, 50), (3, 1, 1), (2000, 6, 600)])
def test_a_tiny_group_has_a_bounded_weight(capsys, largest, rows, draws):
    train, _ = sides("a" * largest + "b" * rows, 0, balance_by=["x"])
    assert len(train) == largest + draws
    assert ("too small for an equal share" in capsys.readouterr().out) == (draws < largest)


def test_the_many_samples_of_one_long_row_do_not_earn_a_full_share():
    draws = count_draws(np.repeat([0, 2], [100, 10]), np.arange(110).clip(max=100), seed=1)
    assert draws[100:].sum() == 20


@pytest.mark.parametrize(("epochs", "repeats", "steps"), [(10, [], 1000), (10, [100] * 8, 360), (1, [100] * 8, 180)])
def test_a_default_job_counts_epochs_by_the_effective_size_but_reaches_every_row(epochs, repeats, steps):
    defaults = Defaults(epochs=epochs, batch=10, lr=0.1, max_validation=0)
    assert schedule(TrainingOptions(batch=10), defaults, 1000, 0, 1, repeats=repeats)["steps"] == steps


def test_a_spec_cannot_repeat_samples_that_do_not_exist():
    repeated = Samples({"row": np.arange(3)}).with_repeats([2**32, 1])
    assert repeated.read_all().tensors["row"].tolist() == [0, 1, 2, 0, 1, 2, 0]


@pytest.fixture
def groups_by(tmp_path):
    rows = [f"p{n},{n}.5,{n % 3},{'fm'[n % 2] if n else ''},u{n % 2}@gmail.com,{n % 12}" for n in range(48)]
    file = tmp_path / "rows.csv"
    file.write_text("\n".join(["id,age,floor,sex,mail,label", *rows]))

    def groups_by(*columns, drop=()):
        ipfs = Memory()
        reading = TrainingOptions(balance_by=columns).for_reading(ReadOptions(keep_unused=False, drop=("mail", *drop)))
        data = sharded.open_dataset(ipfs, gather(ipfs, {"": str(file)}, reading, license_name="none", report=print))
        assert not {column.name for column in data.used_columns()} & set(drop)
        return list(map(find_groups(data, columns), range(2)))

    return groups_by


@pytest.mark.parametrize("drop", [(), ("sex", "floor")])
def test_groups_are_the_same_whether_or_not_the_model_reads_their_columns(groups_by, drop):
    found = groups_by("sex", "floor", "label", drop=drop)
    assert found == ["sex=(missing), floor=0, label=0", "sex=m, floor=1, label=1"]


@pytest.mark.parametrize(
    ("columns", "drop", "reason"),
    [
        (["gender"], (), "no column 'gender'"),
        (["age"], (), "continuous"),
        (["age"], ("age",), "continuous"),
        (["id"], (), "48 rows fall into over 24 groups"),
        (["mail"], (), "personal data"),
        (list("abcdefghi"), (), "at most 8 columns"),
    ],
)
def test_unsuitable_columns_are_refused(groups_by, columns, drop, reason):
    with pytest.raises(HydraError, match=reason):
        groups_by(*columns, drop=drop)
