"""The API refuses a wrong argument at once and by its name, and prints nothing unasked."""

import subprocess
from collections.abc import Callable
from functools import partial
from pathlib import Path
from typing import Any
from unittest.mock import MagicMock

import numpy as np
import pytest

from hydra_node import Campaign, CampaignRequest, Client, Config, HydraError, JobRequest, PaymentOptions, ReadOptions
from hydra_node.system.processes import python_command

job: Any = partial(JobRequest, model="mlp", data="a.csv")
campaign: Any = partial(CampaignRequest, reference="a.csv", reward=1)


@pytest.mark.parametrize(
    ("call", "reason"),
    [
        (lambda _: campaign(max_items=0), "`max_items` is 0; expected at least 12"),
        (lambda _: campaign(window=0), "`window` is 0"),
        (lambda _: job(payment=PaymentOptions(duration=0)), "`duration` is 0"),
        (lambda _: campaign(commit_seconds="60"), "`commit_seconds` is of type str; expected int"),
        (lambda _: campaign(reference=None), "expected str or Path"),
        (lambda _: job(training={"steps": 5}), "`training` is of type dict; expected TrainingOptions"),
        (lambda _: job(columns=ReadOptions(label=3)), "`label` is of type int"),
        (lambda client: Campaign(client.session, 1).submit(""), "is empty"),
        (lambda _: Client("playground"), "expected Config"),
        (lambda client: client.job("1"), "number is of type str"),
        (lambda client: client.train(job="1"), "job is of type str"),
        (lambda client: client.create_job({}), "expected JobRequest"),
        (lambda client: client.create_campaign(job()), "expected CampaignRequest"),
    ],
)
def test_a_wrong_argument_is_named(tmp_path: Path, call: Callable[[Any], object], reason: str) -> None:
    client = Client(Config(home=tmp_path))
    client.session.reader = MagicMock()
    with pytest.raises(HydraError, match=reason):
        call(client)


def test_equivalent_types_are_accepted() -> None:
    campaign(reward=0.5, max_items=np.int64(20), languages="sw", columns=ReadOptions(drop=["id"], scale=255))


@pytest.mark.parametrize(("setup", "is_printed"), [("pass", False), ("logging.basicConfig()", True)])
def test_warnings_are_printed_only_if_logging_is_configured(setup: str, is_printed: bool) -> None:
    code = f"import logging; from hydra_node import Client; {setup}; logging.getLogger('hydra_node.p2p').warning('x')"
    done = subprocess.run(python_command("-c", code), capture_output=True, check=True)
    assert bool(done.stderr) == is_printed
