"""Which of a campaign's columns the page asks a visitor for, and how a browser's upload becomes the campaign's items.

An upload is a sequence of records. Each starts with two little-endian uint32: the index of its prompt, which is 0 in a
campaign without prompts, and the length of what follows. Then comes an encoded item with only the `asked_columns`. The
gateway adds the prompt's own cells, such as the sentence that was read.
"""

import secrets
import struct
from collections.abc import Sequence
from enum import StrEnum, auto
from functools import partial
from typing import Any, NamedTuple

from hydra_node.datasets import items, judgments
from hydra_node.datasets.cells import respell
from hydra_node.datasets.columns import Column
from hydra_node.datasets.errors import InvalidDataError
from hydra_node.datasets.readers import personal_data
from hydra_node.errors import HydraError
from hydra_node.protocol.campaigns.policy import CampaignPolicy
from hydra_node.protocol.campaigns.prompts import Prompts
from hydra_node.protocol.campaigns.row_view import written_texts
from hydra_node.system.sandbox.process import CallLimits, Sandbox, TimeBasis

MAX_UPLOAD_BYTES = 16 * 2**20
MAX_TEXT_BYTES = 256 * 1024
"""The most text in one upload. Searching crafted texts for personal data takes up to 10 seconds for each megabyte."""
SEARCH_LIMITS = CallLimits(seconds=30, memory=2**30, clock=TimeBasis.CPU)
MAX_SUGGESTIONS = 200
UNUSUAL_SCALES = 10
"""How many times its column's `scale` a number must lie from the mean for the page to suspect a typing mistake."""
HEADER = struct.Struct("<II")


class RelayRefusedError(HydraError):
    """The gateway refuses to submit or withdraw a visitor's data, for example because the campaign is full."""


class AskFrequency(StrEnum):
    """How often the gateway's form asks a visitor to fill in a column.

    A recording is asked for `EACH` item, a speaker's dialect only `ONCE`, and the sentence that the sponsor supplies
    `NEVER`.
    """

    EACH = auto()
    ONCE = auto()
    NEVER = auto()


class UploadedRow(NamedTuple):
    """One row of a browser's upload: the index of the prompt that it answers, and the cells that were filled in."""

    prompt: int
    cells: items.Cells


def how_asked(policy: CampaignPolicy, column: Column) -> AskFrequency:
    """Return whether the gateway's form asks for a campaign's column for each item, once, or never.

    It never asks for what the sponsor supplies, or for what precedes a question. A column that the model does not use,
    such as a dialect, describes the visitor and is asked once, unless the campaign collects the rows of a table.
    """
    is_supplied = policy.prompts is not None and column.name in policy.prompts.columns
    if is_supplied or column.role in ("system", "tools") or _is_history(policy, column):
        return AskFrequency.NEVER
    if column.name == judgments.SALT and judgments.are_sealed(policy.columns):
        return AskFrequency.NEVER
    collects_table = policy.view.modality == "tabular" and policy.prompts is None
    return AskFrequency.ONCE if column.role == "unused" and not collects_table else AskFrequency.EACH


def _is_history(policy: CampaignPolicy, column: Column) -> bool:
    """Return whether a column holds the turns before a question or a conversation that another column holds."""
    if (column.role, column.kind) != ("prompt", "messages"):
        return False
    return any(each.role == "input" or (each.role, each.kind) == ("prompt", "text") for each in policy.columns)


def asked_columns(policy: CampaignPolicy) -> list[Column]:
    """Return the campaign's columns that a visitor fills in, as opposed to those that the sponsor supplies."""
    return [column for column in policy.columns if how_asked(policy, column) is not AskFrequency.NEVER]


def describe_column(policy: CampaignPolicy, column: Column) -> dict[str, Any]:
    """Describe a campaign's column as JSON values, from which the gateway's page builds the column's form field."""
    return {
        "name": column.name,
        "kind": column.kind,
        "role": column.role,
        "names": column.names if column.role == "label" else column.names[:MAX_SUGGESTIONS],
        "has_all_names": len(column.names) <= MAX_SUGGESTIONS,
        "usual": _usual_range(column),
        "shape": column.shape,
        "date": column.date is not None,
        "optional": items.is_optional(column),
        "asked": how_asked(policy, column),
    }


def _usual_range(column: Column) -> tuple[float, float] | None:
    """Return the bounds of the numbers that surprise nobody in a column, or None if its examples have not shown any."""
    if column.kind != "number" or column.date is not None or (column.mean, column.scale) == (0, 1):
        return None
    return column.mean - UNUSUAL_SCALES * column.scale, column.mean + UNUSUAL_SCALES * column.scale


def max_items(policy: CampaignPolicy) -> int:
    """Return the most items that one upload to a campaign may have, if each had the largest possible size."""
    return min(policy.max_items, MAX_UPLOAD_BYTES // (HEADER.size + policy.view.item_bytes))


def max_bytes(policy: CampaignPolicy) -> int:
    """Return the size in bytes of the largest valid upload to a campaign."""
    return max_items(policy) * (HEADER.size + items.max_bytes(asked_columns(policy)))


def parse(policy: CampaignPolicy, body: bytearray) -> list[UploadedRow]:
    """Decode the body of a browser's untrusted upload into rows.

    Raises HydraError if it is malformed or has too many.
    """
    columns = asked_columns(policy)
    rows: list[UploadedRow] = []
    end = 0
    most_rows = max_items(policy)
    while end + HEADER.size <= len(body) and len(rows) < most_rows:
        prompt, length = HEADER.unpack_from(body, end)
        start = end + HEADER.size
        end = start + length
        try:
            values = items.decode(columns, bytes(body[start:end]))
        except InvalidDataError as error:
            number = len(rows) + 1
            raise RelayRefusedError(f"item {number} is not valid: {error.what}", remedy="remove it") from None
        rows.append(UploadedRow(prompt, {each.name: respell(each, values[each.name]) for each in columns}))
    # A wrong length, trailing bytes and rows beyond the limit all leave `end` somewhere other than at the body's end.
    if not rows or end != len(body):
        raise RelayRefusedError("the upload is damaged, or has too many items", remedy="reload the page")
    return rows


def complete(policy: CampaignPolicy, rows: Sequence[UploadedRow], prompts: Prompts | None) -> list[items.Item]:
    """Turn uploaded rows into a campaign's encoded items, adding the cells of the prompt that each row answers, if any.

    Raises:
        HydraError: A row names a prompt that does not exist, or does not fit the campaign's columns.
    """
    if prompts is None:
        return [items.encode(policy.columns, row.cells) for row in rows]
    if any(row.prompt >= len(prompts) for row in rows):
        raise RelayRefusedError("the campaign has no such prompt", remedy="reload the page")
    salt = {judgments.SALT: judgments.salt_from(secrets.token_bytes())} if judgments.are_sealed(policy.columns) else {}
    return [items.encode(policy.columns, row.cells | prompts.row(row.prompt) | salt) for row in rows]


async def find_personal_data(policy: CampaignPolicy, rows: Sequence[UploadedRow]) -> list[dict[str, Any]]:
    """Search the texts of uploaded rows for personal data, such as phone numbers, so that the page can warn.

    The search runs in a sandbox process. In a thread, its regular expressions would hold the GIL and stall the server.

    Returns:
        For each row with a finding: its `index`, the `kind` of the first finding, and that finding `masked`.

    Raises:
        RelayRefusedError: The texts are too long.
        SandboxFailedError: The sandbox has failed.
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
