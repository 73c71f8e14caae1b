"""The request of a job decides whether its export may be the baseline."""

from pathlib import Path
from unittest.mock import MagicMock

import pytest

from hydra_node.evaluation.metrics import Change, Estimate, Metric, Verdict
from hydra_node.evaluation.results import Assessment, Validation
from hydra_node.ipfs.ipld.unixfs import cid_of
from hydra_node.jobs import records
from hydra_node.jobs.candidates import open_candidates
from hydra_node.jobs.trained_model import TrainedModel
from tests.support.training.programs import digits_spec


@pytest.mark.parametrize("is_default_model", [False, True])
def test_another_job_with_the_same_checkpoint_does_not_decide_the_export(tmp_path: Path, is_default_model: bool):
    checkpoint = cid_of(b"weights")
    score = Estimate(0.7, 0.6, 0.8, 100)
    earlier = Assessment(
        metric=Metric.ACCURACY,
        trained=score,
        change=Change(score, 0, 0.1, 1, Verdict.WITHIN_CHANCE),
        prefers_baseline=True,
        exports_baseline=not is_default_model,
    )
    records.save_assessment(tmp_path, str(checkpoint), earlier)
    trained = TrainedModel(2, digits_spec(), checkpoint, validation=Validation(may_export_baseline=is_default_model))
    with open_candidates(MagicMock(), trained, tmp_path) as candidates:
        assert candidates.exports_baseline == is_default_model
