"""The export of a model that a test has trained by hand."""

from pathlib import Path

from hydra_node.evaluation.results import Outcome
from hydra_node.ipfs.kubo.client import IpfsClient
from hydra_node.jobs.candidates import open_candidates
from hydra_node.jobs.export import write_folder
from hydra_node.jobs.trained_model import TrainedModel


def export_folder(ipfs: IpfsClient, trained: TrainedModel, folder: Path, outcome: Outcome | None = None) -> None:
    """Create the folder that `job export` would, with any `outcome` on a test set in its card."""
    with open_candidates(ipfs, trained) as candidates:
        write_folder(candidates, folder, outcome)
