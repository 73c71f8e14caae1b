"""The dataset card of an exported dataset, in the format of the Hugging Face Hub."""

from collections.abc import Iterable, Sequence

from hydra_node.datasets.columns import abbreviate, with_role
from hydra_node.datasets.sharded import CampaignDataset, Dataset

DATA_FILE = "train.parquet"


def describe(data: Dataset) -> str:
    """Return the README.md of a folder that holds `data` as `DATA_FILE`."""
    header = ["---", "tags: [hydra]", f"configs: [{{config_name: default, data_files: {DATA_FILE}}}]", "---"]
    facts = {"Rows": f"{len(data):,}", "License": _cell(data.license_name) or "unknown", "CID": data.cid}
    sections = [header, ["# Hydra dataset"], [f"- {name}: {value}" for name, value in facts.items()]]
    if isinstance(data, CampaignDataset):
        manifest = data.manifest
        sections += [
            ["## Provenance"],
            [f"Accepted under the rule {_cell(manifest.rule)}. Rows are in this order."],
            _table(
                ("Submission", "Contributor", "Rows", "SHA-256 of the license", "Payload"),
                (
                    (e.submission, e.contributor, len(e.accepted), e.licence_hash.hex(), e.payload)
                    for e in manifest.entries
                ),
            ),
        ]
        names = dict(enumerate(next((column.names for column in with_role(data.columns, "label")), ["all"])))
        rows = [
            (_cell(names.get(label, "?")), known, given, taken, f"{1 - taken / given:.1%}" if given else "")
            for label, known, given, taken in manifest.groups
        ]
        columns = ("Class", "In the reference", "Submitted", "Accepted", "Rejected")
        sections += [["## Coverage and rejections when the campaign was scored"], _table(columns, rows)]
    return "\n\n".join("\n".join(lines) for lines in sections) + "\n"


def _cell(untrusted: str) -> str:
    return "".join(f"\\{each}" if each in "|<>[]`" else each for each in abbreviate([untrusted]))


def _table(columns: Sequence[str], rows: Iterable[Sequence[object]]) -> list[str]:
    return [f"| {' | '.join(map(str, row))} |" for row in (columns, ["---"] * len(columns), *rows)]
