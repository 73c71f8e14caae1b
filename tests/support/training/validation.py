"""Validation results for a model that a test has trained by hand."""

from dataclasses import replace

from hydra_node.compute.engine.model import FlatModel
from hydra_node.compute.inputs import open_program
from hydra_node.evaluation.checkpoint_scoring import CheckpointScorer
from hydra_node.ipfs.kubo.client import IpfsClient
from hydra_node.jobs.trained_model import TrainedModel, read_trained


def measured(ipfs: IpfsClient, trained: TrainedModel) -> TrainedModel:
    """Return the model with a curve of two points: before training, and at its checkpoint."""
    program = open_program(ipfs, trained.spec)
    scorer = CheckpointScorer.of(ipfs, FlatModel.of(program))
    curve = scorer.extend(trained.curve, program.read_parameters(), 0)
    curve = scorer.extend(curve, read_trained(ipfs, trained, program), trained.spec.steps)
    return trained._replace(curve=curve.with_point(replace(curve.points[-1], checkpoint=str(trained.checkpoint))))
