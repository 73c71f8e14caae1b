"""Make a dataset of preference pairs from a collection's judgments, with the columns that DPO reads, also in TRL.

A pair that one answer has won becomes one row. So does each written answer, against the one that its author prefers.
In the dataset's lineage, a row belongs to one person who has voted that way, and goes if that person withdraws.
"""

from collections import Counter
from collections.abc import Iterator, Sequence
from enum import StrEnum
from typing import Any, NamedTuple

from hydra_node.collection.judged import GivenJudgment, JudgedPair
from hydra_node.datasets import judgments, preferences, sharded
from hydra_node.datasets.campaign_manifest import Manifest
from hydra_node.datasets.columns import Column
from hydra_node.datasets.judgments import Choice
from hydra_node.datasets.lineage import DataTerms, Lineage
from hydra_node.ipfs.blocks import Blocks
from hydra_node.ipfs.ipld.cid import Cid


class Agreement(StrEnum):
    """On what a row of the dataset rests."""

    UNANIMOUS = "unanimous"
    MAJORITY = "majority"
    GROUPS_DIFFER = "groups differ"
    ONE_JUDGE = "one judge"
    WRITTEN = "written"


class Preference(NamedTuple):
    """A row of the dataset. `support` is the share of the pair's judges behind it, of whom `source` is one."""

    prompt: judgments.Prompt
    chosen: str
    rejected: str
    agreement: Agreement
    support: float
    source: GivenJudgment


def list_preferences(pairs: Sequence[JudgedPair]) -> tuple[list[Preference], Counter[str]]:
    """Return the rows that some judged pairs give, and the number of pairs that neither answer wins, by the reason."""
    rows = sorted(
        (row for pair in pairs for row in _rows_of(pair)), key=lambda row: (row.source.submission, row.source.item)
    )
    reasons = {Choice.TIE: "judged a tie", None: "with evenly split votes"}
    return rows, Counter(reasons[each.verdict] for each in pairs if each.verdict in reasons)


def write_dataset(ipfs: Blocks, manifest: Manifest, rows: Sequence[Preference]) -> Cid:
    """Store `rows` as a dataset, and return its CID. `manifest` lists the judgments behind them. Blocking."""
    entries = {entry.submission: entry for entry in manifest.entries}
    origins = (manifest.origin_of(entries[each.source.submission], each.source.item) for each in rows)
    lineage = Lineage.of([DataTerms(manifest.license, manifest.consent)], origins)
    columns = [
        *preferences.COLUMNS,
        Column("agreement", "category", "unused", tuple(map(str, Agreement))),
        Column("support", "number", "unused"),
    ]
    terms = {"license_name": lineage.license_name, "selection": manifest.selection}
    return sharded.write(ipfs, columns, map(_cells, rows), lineage=lineage, **terms)


def _rows_of(pair: JudgedPair) -> Iterator[Preference]:
    first, second = pair.answers
    if pair.verdict in (Choice.A, Choice.B):
        behind = [each for each in pair.judgments if each.choice is pair.verdict]
        chosen, rejected = (first, second) if pair.verdict is Choice.A else (second, first)
        source = max(behind, key=lambda each: each.weight)
        yield Preference(pair.prompt, chosen, rejected, _agreement(pair), len(behind) / len(pair.judgments), source)
    # Copying one of the two answers would give its author's vote a row of its own.
    seen = {"", first.strip(), second.strip()}
    for each in pair.judgments:
        if each.written not in seen:
            seen.add(each.written)
            preferred = second if each.choice is Choice.B else first
            yield Preference(pair.prompt, each.written, preferred, Agreement.WRITTEN, 1 / len(pair.judgments), each)


def _agreement(pair: JudgedPair) -> Agreement:
    if pair.opposed_groups:
        return Agreement.GROUPS_DIFFER
    if len(pair.judgments) == 1:
        return Agreement.ONE_JUDGE
    return Agreement.UNANIMOUS if len(pair.votes) == 1 else Agreement.MAJORITY


def _cells(row: Preference) -> dict[str, Any]:
    return {
        preferences.PROMPT.name: judgments.as_messages(row.prompt),
        preferences.CHOSEN.name: [{"role": "assistant", "content": row.chosen}],
        preferences.REJECTED.name: [{"role": "assistant", "content": row.rejected}],
        "agreement": list(Agreement).index(row.agreement),
        "support": row.support,
    }
