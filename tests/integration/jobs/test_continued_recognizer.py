"""A speech job that goes on from an export is compared with that export as it is used."""

import json
from dataclasses import replace

import pytest

from hydra_node import Client, Config
from tests.support.training.recognizer import export_random_recognizer, random_recognizer_job


@pytest.mark.slow
def test_a_job_that_learns_nothing_scores_as_its_start(tmp_path):
    earlier = export_random_recognizer(tmp_path)
    request = replace(random_recognizer_job(tmp_path / "again"), model=earlier)
    Client(Config(home=tmp_path / "home")).train_locally(request, out=tmp_path / "next")
    assessment = json.loads((tmp_path / "next/metrics.json").read_bytes())["assessment"]
    assert assessment["change"]["reference"]["value"] == assessment["trained"]["value"]
