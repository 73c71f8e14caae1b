"""The dataset card of an exported dataset, in the format of the Hugging Face Hub."""

from collections.abc import Iterable, Sequence

from hydra_node.datasets.columns import with_role
from hydra_node.datasets.dataset import MAX_GROUP_NAME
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
        classes = next((column.names for column in with_role(data.declared_columns, "label")), ["all"])
        names = dict(enumerate([*classes, *manifest.wanted]))
        rows = [
            (_cell(names.get(number, "?")), known, given, taken, f"{taken / given:.1%}" if given else "")
            for number, known, given, taken in manifest.groups
        ]
        columns = ("Class or wanted group", "In the reference", "Submitted", "Accepted", "Acceptance")
        sections += [["## Coverage and acceptance when the campaign was scored"], _table(columns, rows)]
    return "\n\n".join("\n".join(lines) for lines in sections) + "\n"


def escape_markdown(line: str) -> str:
    """Escape a stranger's line of text, so that it can add no HTML, image or table cell to a card."""
    return "".join(f"\\{each}" if each in "\\|<>[]`" else each for each in line)


def _cell(untrusted: str) -> str:
    shown = (each if each.isprintable() else repr(each)[1:-1] for each in untrusted[:MAX_GROUP_NAME])
    return escape_markdown("".join(shown))


def _table(columns: Sequence[str], rows: Iterable[Sequence[object]]) -> list[str]:
    return [f"| {' | '.join(map(str, row))} |" for row in (columns, ["---"] * len(columns), *rows)]
