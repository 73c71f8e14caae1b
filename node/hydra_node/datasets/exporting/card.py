"""Write a dataset's card, its README.md in the format of the Hugging Face Hub, and escape untrusted text for cards."""

import json
from collections.abc import Mapping, Sequence
from itertools import islice

from hydra_node.datasets.campaign_manifest import MAX_GROUP_NAME
from hydra_node.datasets.columns import LIST_KINDS, with_role
from hydra_node.datasets.exporting import licenses
from hydra_node.datasets.lineage import GROUP_ONLY, DataTerms, describe_license
from hydra_node.datasets.sharded import CampaignDataset, DatasetReader

_JOINERS = "\u200c\u200d"  # Persian and Indic scripts need them
_WITHDRAWAL = """
Contributors can withdraw their items at any time, which does not change this copy. Before a new use, fetch the CID
again with `hydra-node dataset pull`, which leaves withdrawn items out.
"""
_PROVENANCE = """
## Provenance

`contributor_id` is a pseudonym, or `sponsor` for the examples with which the campaign began. `review_result` is
`confirmed` if two listeners or the sponsor accepted the row, `corrected` if the sponsor changed its text or label,
`corrected_by_listener` if a listener wrote the words that were really said, and `unchecked` if no person has decided on
it. Rows that were rejected, dropped or withdrawn are absent.
"""
_RECORDING_CHECKS = """
`votes_for` and `votes_against` count the listeners. `doubt` is a program's estimate, from 0 to 1, that something is
wrong with a recording, and `fault` is its likeliest reason. In a corrected row, these columns may refer to the
earlier text. A voice can identify its speaker despite the pseudonym.
"""
_SPLITS = """
`train` and `test` share no speaker and no sentence. Any recordings in `other` share a speaker with one of them and a
sentence with the other, so training on those would inflate a score on `test`.
"""
_NO_SPLITS = "\nThere is no test split. One needs at least two known speakers and two sentences.\n"


def describe(
    data: DatasetReader, splits: Mapping[str, Sequence[int]] | None = None, seconds: Mapping[int, float] | None = None
) -> str:
    """Return the Markdown card for an exported dataset, with its license, language, consent and size.

    Args:
        data: The dataset.
        splits: The indices of the rows in each file `NAME.parquet`, by name. By default, all rows are in `train`.
        seconds: For speech, the length of each row's recording, by its index. The card then states the hours.
    """
    splits = splits or {"train": range(len(data))}
    languages = data.manifest.languages if isinstance(data, CampaignDataset) else ()
    files = [{"split": name, "path": f"{name}.parquet"} for name in splits]
    header = {
        **licenses.dataset_header(data.license_name),
        "language": languages,
        "task_categories": _tasks(data),
        "tags": ["hydra"],
        "configs": [{"config_name": "default", "data_files": files}],
    }
    card = "---\n" + "".join(f"{key}: {json.dumps(value)}\n" for key, value in header.items() if value) + "---\n\n"
    card += f"# Hydra dataset\n\n- Rows: {len(data):,}\n- Language: {', '.join(languages) or 'not stated'}\n"
    card += f"- License: {markdown_cell(describe_license(data.license_name), None) or 'unknown'}\n- CID: {data.cid}\n"
    if seconds:
        card += _describe_recordings(data, splits, seconds)
    card += describe_consent(data.lineage.terms)
    if data.lineage.origins:
        card += _WITHDRAWAL
    if isinstance(data, CampaignDataset):
        card += _describe_campaign(data)
    return card


def _tasks(data: DatasetReader) -> list[str]:
    """Return the Hub's category of the task for which `data` is meant, if it has one."""
    kinds = {column.kind for column in with_role(data.columns, "input")}
    labels = with_role(data.columns, "label")
    if data.has_recordings:
        return ["automatic-speech-recognition"]
    if not labels:
        return ["text-generation"]
    if labels[0].kind in LIST_KINDS:
        return ["token-classification" if labels[0].kind == "tags" else "text-classification"]
    modality = next((kind for kind in ("image", "text") if kind in kinds), "tabular")
    task = f"{modality}-classification" if labels[0].kind == "category" else f"{modality}-regression"
    return [] if task == "image-regression" else [task]


def _describe_recordings(data: DatasetReader, splits: Mapping[str, Sequence[int]], seconds: Mapping[int, float]) -> str:
    contributors = list(islice(data.contributors(), len(data)))
    section = "\n## Recordings\n\n" + _header("Split", "Recordings", "Hours", "Contributors")
    for name, rows in {**splits, "all": range(len(data))}.items():
        hours = sum(seconds[row] for row in rows) / 3600
        section += _row(name, f"{len(rows):,}", f"{hours:.3f}", len({contributors[row] for row in rows} - {""}) or "")
    return section + (_SPLITS if "test" in splits else _NO_SPLITS)


def _describe_campaign(data: CampaignDataset) -> str:
    manifest = data.manifest
    section = _PROVENANCE + (_RECORDING_CHECKS if data.has_recordings else "")
    if not manifest.rule:
        return section + "\nThe campaign was still open, so its final scores may reject some of these rows.\n"
    section += f"\nValidators accepted the rows under the rule {markdown_cell(manifest.rule)}.\n"

    labels = with_role(data.declared_columns, "label")
    classes = next((column.names for column in labels if column.kind == "category"), ["all"])
    names = dict(enumerate([*classes, *manifest.wanted]))
    section += "\n## Coverage and acceptance when the campaign was scored\n\n"
    section += _header("Class or wanted group", "In the reference", "Submitted", "Accepted", "Acceptance")
    for number, known, given, taken in manifest.groups:
        acceptance = f"{taken / given:.1%}" if given else ""
        section += _row(markdown_cell(names.get(number, "?")), known, given, taken, acceptance)
    return section


def describe_consent(terms: Sequence[DataTerms]) -> str:
    """Return the section of a dataset or model card that quotes what contributors agreed to, or "" if nothing."""
    section = ""
    for each in terms:
        if each.consent:
            given = f"under the license {markdown_cell(each.license)}"
            if each.license == GROUP_ONLY:
                given = "only to their group, under no license"
            section += f"\nContributors gave data {given}, and agreed:\n\n"
            section += f"> {markdown_cell(' '.join(each.consent.split()), None)}\n"
    return f"\n## Consent\n{section}" if section else ""


def escape_markdown(line: str) -> str:
    """Escape an untrusted line of text, so that it can add no HTML, link, image or table cell to a Markdown card."""
    return "".join(f"\\{each}" if each in "\\|<>[]`" else each for each in line)


def markdown_cell(untrusted: str, limit: int | None = MAX_GROUP_NAME) -> str:
    """Return up to `limit` characters of an untrusted text as one escaped line, fit for a cell of a Markdown table."""
    shown = (each if each.isprintable() or each in _JOINERS else repr(each)[1:-1] for each in untrusted[:limit])
    return escape_markdown("".join(shown))


def _header(*names: str) -> str:
    return _row(*names) + _row(*["---"] * len(names))


def _row(*cells: object) -> str:
    return f"| {' | '.join(map(str, cells))} |\n"
