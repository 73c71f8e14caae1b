"""Campaigns that are scored with pretrained models have one result on every validator."""

from pathlib import Path

import pytest
import torch

from hydra_node.protocol.scoring_models import models
from hydra_validator.scoring.results import CampaignScore
from tests.support.machines import start_machine
from tests.support.validator.tiny_models import save_models, score_random_campaign

CAMPAIGNS = 50


@pytest.fixture(scope="module")
def folder(tmp_path_factory: pytest.TempPathFactory) -> Path:
    return save_models(tmp_path_factory.mktemp("models"))


def score_all(folder: Path, threads: int, batch_tokens: int) -> list[CampaignScore]:
    torch.set_num_threads(threads)
    models.BATCH_TOKENS = batch_tokens
    return [score_random_campaign(folder, seed) for seed in range(CAMPAIGNS)]


@pytest.mark.slow
@pytest.mark.timeout(1800)  # it needs eight minutes of a slow core, which other tests share
def test_instruction_sets_threads_and_batch_sizes_change_nothing(folder: Path) -> None:
    with start_machine("sse4") as old, start_machine("avx2") as new:
        first, second = old.submit(score_all, folder, 1, 30), new.submit(score_all, folder, 2, 2048)
        assert first.result() == second.result()
    assert sum(score.score > 0 for score in first.result()) >= 0.9 * CAMPAIGNS
