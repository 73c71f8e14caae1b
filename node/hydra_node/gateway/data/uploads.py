"""What the page asks a visitor for, and how its upload becomes a campaign's items.

An upload is a sequence of records. Each has two little-endian uint32, the index of its prompt (0 in a campaign without
any) and the length of what follows, and then an item of the `asked_columns`. The gateway adds the prompt's cells.
"""

import struct
from collections.abc import Sequence
from enum import StrEnum, auto
from functools import partial
from typing import Any, NamedTuple

from hydra_node.datasets import items
from hydra_node.datasets.cells import respell_group
from hydra_node.datasets.columns import Column
from hydra_node.datasets.readers import personal_data
from hydra_node.errors import HydraError
from hydra_node.protocol.campaigns.policy import CampaignPolicy
from hydra_node.protocol.campaigns.prompts import Prompts
from hydra_node.protocol.campaigns.row_view import written_texts
from hydra_node.system.sandbox.process import CallLimits, Sandbox, TimeBasis

MAX_UPLOAD_BYTES = 16 * 2**20
MAX_TEXT_BYTES = 256 * 1024
"""Limit on an upload's texts. Searching crafted ones for personal data takes up to 10 s a megabyte."""
SEARCH_LIMITS = CallLimits(seconds=30, memory=2**30, clock=TimeBasis.CPU)
MAX_SUGGESTIONS = 200
HEADER = struct.Struct("<II")


class RelayRefusedError(HydraError):
    """The gateway does not pay for a submission."""


class AskFrequency(StrEnum):
    """How often the page asks a visitor for a column."""

    EACH = auto()
    ONCE = auto()
    NEVER = auto()


class UploadedRow(NamedTuple):
    """The cells that a visitor has filled in, and the index of the prompt that they answer."""

    prompt: int
    cells: items.Cells


def how_asked(policy: CampaignPolicy, column: Column) -> AskFrequency:
    """Return how often the page asks for a column. Groups describe the visitor, except in the rows of a table."""
    is_supplied = policy.prompts is not None and column.name in policy.prompts.columns
    if is_supplied or column.role == "system":
        return AskFrequency.NEVER
    collects_table = policy.view.modality == "tabular" and policy.prompts is None
    return AskFrequency.ONCE if column.role == "unused" and not collects_table else AskFrequency.EACH


def asked_columns(policy: CampaignPolicy) -> list[Column]:
    """Return the columns that a visitor fills in, in the campaign's order."""
    return [column for column in policy.columns if how_asked(policy, column) is not AskFrequency.NEVER]


def describe_column(policy: CampaignPolicy, column: Column) -> dict[str, Any]:
    """Return what the page needs to make a column's field."""
    return {
        "name": column.name,
        "kind": column.kind,
        "role": column.role,
        "names": column.names if column.role == "label" else column.names[:MAX_SUGGESTIONS],
        "shape": column.shape,
        "optional": items.is_optional(column),
        "asked": how_asked(policy, column),
    }


def max_items(policy: CampaignPolicy) -> int:
    """Return the most items in an upload. Each counts at its largest, since prompts can make it so."""
    return min(policy.max_items, MAX_UPLOAD_BYTES // (HEADER.size + policy.view.item_bytes))


def max_bytes(policy: CampaignPolicy) -> int:
    """Return the size of the largest upload."""
    return max_items(policy) * (HEADER.size + items.max_bytes(asked_columns(policy)))


def parse(policy: CampaignPolicy, body: bytearray) -> list[UploadedRow]:
    """Return the rows of an untrusted upload. Raises HydraError."""
    columns = asked_columns(policy)
    rows: list[UploadedRow] = []
    end = 0
    most_rows = max_items(policy)
    while end + HEADER.size <= len(body) and len(rows) < most_rows:
        prompt, length = HEADER.unpack_from(body, end)
        start = end + HEADER.size
        end = start + length
        values = items.decode(columns, bytes(body[start:end]))
        rows.append(UploadedRow(prompt, {each.name: respell_group(each, values[each.name]) for each in columns}))
    if not rows or end != len(body):
        raise RelayRefusedError("the upload is damaged, or has too many items", remedy="reload the page")
    return rows


def complete(policy: CampaignPolicy, rows: Sequence[UploadedRow], prompts: Prompts | None) -> list[items.Item]:
    """Return the items of uploaded rows, with the cells of their `prompts`, if any. Raises HydraError."""
    if prompts is None:
        return [items.encode(policy.columns, row.cells) for row in rows]
    if any(row.prompt >= len(prompts) for row in rows):
        raise RelayRefusedError("the campaign has no such prompt", remedy="reload the page")
    return [items.encode(policy.columns, row.cells | prompts.row(row.prompt)) for row in rows]


async def find_personal_data(policy: CampaignPolicy, rows: Sequence[UploadedRow]) -> list[dict[str, Any]]:
    """Return the index and the first finding, masked, of each row that has personal data.

    The search runs in a sandbox. In a thread, its regular expressions would keep the interpreter from the event loop.

    Raises:
        RelayRefusedError: The texts are too long.
        CouldNotCheckError: The sandbox has failed.
    """
    columns = asked_columns(policy)
    texts = [
        (index, column.name, text)
        for index, row in enumerate(rows)
        for column in columns
        for text in written_texts([column], row.cells)
    ]
    if sum(len(text.encode()) for _, _, text in texts) > MAX_TEXT_BYTES:
        raise RelayRefusedError("these texts are too long for one upload", remedy="submit fewer at a time")
    if not texts:
        return []
    with Sandbox() as sandbox:  # its process is kept for the next upload
        search = partial(personal_data.first_matches, [(text, heading) for _, heading, text in texts])
        findings = await sandbox.call(search, SEARCH_LIMITS)
    flagged: dict[int, dict[str, Any]] = {}
    for (index, _, _), finding in zip(texts, findings, strict=True):
        if finding:
            flagged.setdefault(index, {"index": index, "kind": finding.kind, "masked": f"***{finding.ending}"})
    return list(flagged.values())
