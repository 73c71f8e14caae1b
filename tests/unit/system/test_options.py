"""A field's bounds hold however its value was made, and errors name it as the caller does."""

import math
from dataclasses import replace
from pathlib import Path
from typing import Any

import numpy as np
import pytest

from hydra_node import CampaignRequest, Client, Config, HydraError, JobRequest, ReadOptions, TrainingOptions


@pytest.mark.parametrize(
    ("name", "value"),
    [
        ("max_length", 0),
        ("lr", 50),
        ("lr", math.nan),
        ("lr", "0.1"),
        ("lr", 10**400),
        ("memory", math.inf),
        ("steps", True),
        ("steps", np.True_),
        ("steps", 2.5),
        ("seed", None),
        ("head_only", "no"),
        ("task", "poetry"),
    ],
    ids=lambda each: str(each)[:12],
)
def test_a_wrong_value_is_refused_by_its_name(name: str, value: Any) -> None:
    with pytest.raises(HydraError, match=f"^`{name}` is .*; expected"):
        TrainingOptions(**{name: value})
    with pytest.raises(HydraError, match=f"^`{name}` is"):
        replace(TrainingOptions(), **{name: value})


def test_equal_values_get_one_form() -> None:
    unusual: Any = {
        "items": np.int64(20),
        "invited_only": np.True_,
        "wants": "class=cat",
        "languages": {"sw", "de", "fr"},
    }
    plain: Any = {"items": 20, "invited_only": True, "wants": ["class=cat"], "languages": ["de", "fr", "sw"]}
    first = CampaignRequest(reference="a", reward=5, **unusual)
    assert repr(first) == repr(CampaignRequest(reference="a", reward="5", **plain))


@pytest.mark.parametrize(
    ("message", "respelled"),
    [
        ("the job's --lr, or the model's (--lr).", "the job's `lr`, or the model's (`lr`)."),
        ("pass --lr 0.5, or --lr 2.", "pass `lr=0.5`, or `lr=2`."),
        ("no column 'a --lr b'; lower --lr", "no column 'a --lr b'; lower `lr`"),
        ("run: hydra-node job create --lr 1; or --lr", "run: hydra-node job create --lr 1; or `lr`"),
        ("pass --drop a --drop 'b to c' to omit, or --drop it", "pass `drop=['a', 'b to c']` to omit, or `drop` it"),
        ("models--lr, --lr.csv, --lr-decay", "models--lr, --lr.csv, --lr-decay"),
    ],
)
def test_only_options_are_respelled(message: str, respelled: str) -> None:
    error = HydraError(message)
    error.respell({"--lr": "lr", "--drop": "drop"})
    assert str(error) == respelled
    error.respell({})
    assert str(error) == message


def test_a_remedy_from_deep_inside_names_the_flag(tmp_path: Path) -> None:
    client = Client(Config(home=tmp_path))
    (file := tmp_path / "texts.json").write_text('[{"text": "a"}]')
    with pytest.raises(HydraError, match="--skip-unlabeled has no effect"):
        client.create_dataset(file, columns=ReadOptions(skip_unlabeled=True))
    with pytest.raises(HydraError, match=r"--trainer.*--min-trainers"):
        client.create_job(JobRequest(model="mlp", data=file, trainers=["0x" + "a" * 40]))
