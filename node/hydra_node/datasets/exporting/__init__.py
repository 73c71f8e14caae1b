"""Write a dataset to files that other tools read.

`tables` writes one Parquet file. `folder` writes a CSV file, or a folder that can be published as it is: a table for
each split, the recordings as files, and the `card` that describes them. `provenance` adds columns to a campaign's rows
that say who gave them and how they were checked. `licenses` names a license as the Hugging Face Hub requires.
"""

from hydra_node.datasets.exporting.card import describe
from hydra_node.datasets.exporting.folder import export_csv, export_folder
from hydra_node.datasets.exporting.tables import export_parquet

__all__ = ["describe", "export_csv", "export_folder", "export_parquet"]
