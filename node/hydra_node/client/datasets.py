"""`Dataset`, the object with which Python code refers to a dataset in IPFS, and downloads it."""

from dataclasses import dataclass, field
from pathlib import Path

from hydra_node.session.session import Session


@dataclass(frozen=True)
class Dataset:
    """Rows that a job can train on. Get one from `Campaign.wait`, `Client.create_dataset` or `Client.dataset`.

    Attributes:
        cid: The dataset's content identifier, by which any peer can fetch and verify it.
    """

    _session: Session = field(repr=False)
    cid: str

    def export(self, out: str | Path) -> int:
        """Download, verify, keep and save the dataset, and return its number of items.

        Withdrawn items are left out; without a chain to tell which they are, this only warns.

        Args:
            out: A new folder that can be published and that `datasets.load_dataset` opens, or a .parquet file.
                Texts and tables can also be saved as a .csv file.
        """
        from hydra_node.storage import datasets

        return datasets.export(self._session, self.cid, Path(out))

    def as_source(self) -> str:
        """Return the string by which a request or a command names this dataset, which is its CID."""
        return self.cid
