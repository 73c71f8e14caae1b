"""Let somebody with a wallet judge answers in a file: write a *sheet* of pairs, and read it once it is filled in.

Each row names its pair in the column `pair`. A spreadsheet may change a text, as it does with one that looks like a
formula, so the texts of a row count only if it has no such name.
"""

import asyncio
import csv
import json
from collections.abc import Sequence
from pathlib import Path
from typing import Any

from hydra_node.campaigns.contributing.admission import find_admission
from hydra_node.datasets import items, judgments, preferences
from hydra_node.datasets.columns import Column, with_role
from hydra_node.datasets.errors import InvalidDataError
from hydra_node.datasets.judgments import ANSWER_A, ANSWER_B, CHOICE, PAIR, PROMPT, WRITTEN, Choice
from hydra_node.datasets.readers.column_names import normalize
from hydra_node.datasets.readers.pairs.rows import FIRST, SECOND, VOTES
from hydra_node.datasets.readers.table import Table
from hydra_node.datasets.readers.values import defuse_formula
from hydra_node.errors import HydraError
from hydra_node.escrow.documents import fetch_policy
from hydra_node.events import Listener
from hydra_node.ipfs.atomic_files import atomic_create
from hydra_node.protocol.campaigns.prompt_assignment import (
    COUNT_OF_INVITED,
    assignment_of,
    fetch_answer_counts,
    next_pairs,
)
from hydra_node.protocol.campaigns.prompts import Prompts, download_prompts, hash_of
from hydra_node.protocol.jobs.registration import committee_peers
from hydra_node.session.node import WalletNode
from hydra_node.session.session import Session
from hydra_node.system.terminal import pluralize

_NAME_DIGITS = 12


def fetch_sheet(session: Session, campaign: int, count: int | None, link_key: str) -> list[dict[str, str]]:
    """Return the rows of a sheet with the pairs that a campaign needs most from this wallet.

    Args:
        session: The judge's wallet and chain connection.
        campaign: The campaign's ID.
        count: The most rows, or None for as many as the judge's invitation covers.
        link_key: The address of the key in the judge's invitation link, or "".

    Raises:
        HydraError: The campaign has no pairs, or takes no more from this wallet.
    """
    client = session.signer

    async def fetch(_report: Listener) -> list[dict[str, str]]:
        async with WalletNode(session).guest(client) as host:
            policy = await fetch_policy(client, host, campaign)
            if not (policy.view.has_judgments and policy.prompts):
                remedy = f"see: hydra-node job show {campaign}"
                raise HydraError(f"campaign {campaign} has no answers to judge", remedy=remedy)
            await asyncio.to_thread(client.history.refresh)
            room = find_admission(client.history, campaign, client.address, link_key, policy=policy).room
            prompts = await asyncio.to_thread(download_prompts, host.ipfs, policy)
            validators = await asyncio.to_thread(committee_peers, client, campaign)
            counts = await fetch_answer_counts(host, validators.values(), campaign, client.address, len(prompts))
        place = assignment_of(client.history, campaign, client.address, link_key)
        chosen = next_pairs(counts or bytes(len(prompts)), COUNT_OF_INVITED, place, min(count or room, room))
        if not chosen:
            raise HydraError(f"you have judged all pairs of campaign {campaign}")
        return [_blank_row(prompts, index) for index in chosen]

    return session.run(fetch)


def write_sheet(rows: Sequence[dict[str, str]], path: Path) -> None:
    """Save a sheet as a new file: JSON Lines if its name ends in .jsonl, and otherwise CSV for a spreadsheet."""
    with atomic_create(path) as temporary:
        if path.suffix.lower() == ".jsonl":
            temporary.write_text("".join(json.dumps(row, ensure_ascii=False) + "\n" for row in rows), encoding="utf-8")
            return
        with temporary.open("w", encoding="utf-8-sig", newline="") as file:  # without the mark, Excel garbles letters
            csv.writer(file).writerows(map(defuse_formula, each) for each in (rows[0], *(row.values() for row in rows)))


def read_sheet(table: Table, prompts: Prompts, salt: float) -> list[items.Item]:
    """Return the judgments in a filled-in sheet as a campaign's items. Rows without a choice are left out.

    Args:
        table: The sheet, opened `to_judge`.
        prompts: The campaign's pairs.
        salt: The value of the column `judgments.SALT`, if the campaign has that.

    Raises:
        InvalidDataError: A row has no pair of the campaign or no clear choice, or no row is filled in.
    """
    verdicts, groups = VOTES if table.has_pairs else CHOICE, _group_columns(prompts)
    read = [Column(name, "text", "unused") for name in (PAIR, verdicts, WRITTEN)] + groups
    spellings = {normalize(each): each for each in table.profiles}  # "Own answer" must not be lost
    headings = {each.name: heading for each in read if (heading := spellings.get(normalize(each.name)))}
    if not (table.has_pairs or {PAIR, CHOICE} <= headings.keys()):
        remedy = "fill in the file from `hydra-node campaign pairs`"
        raise InvalidDataError(f"{table.name} lacks the columns {PAIR} and {CHOICE}", remedy=remedy)
    is_named = PAIR in headings
    columns = {headings[each.name]: each for each in read if each.name in headings}
    if not is_named:
        columns |= {each.name: each for each in (preferences.PROMPT, FIRST, SECOND)}
    posted = dict(zip(map(_name_of, prompts.posted), map(prompts.row, range(len(prompts))), strict=True))
    by_texts = {} if is_named else {_texts_of(*each.values()): each for each in posted.values()}
    found: dict[bytes, items.Item] = {}
    for where, row in table.rows(columns):
        try:
            choice, written = _read_choice(row[verdicts], row.get(WRITTEN)), (row.get(WRITTEN) or "").strip()
            if choice is None:
                continue
            pair, choice = (posted.get((row[PAIR] or "").strip()), choice) if is_named else _find(row, choice, by_texts)
            if pair is None:
                raise InvalidDataError("the campaign has no such pair", remedy=f"leave the column {PAIR} as it was")
            own = {each.name: each.respell(row[each.name]) for each in groups if row.get(each.name)}
            cells = pair | own | {CHOICE: str(choice), WRITTEN: written, judgments.SALT: salt}
            item = items.encode(prompts.view.columns, cells)
            if found.setdefault(judgments.pair_key(pair), item) != item:
                raise InvalidDataError("an earlier row judges the same pair otherwise", remedy="remove one of them")
        except InvalidDataError as error:
            raise InvalidDataError(f"{where}: {error.what}", expected=error.expected, remedy=error.remedy) from error
    if not found:
        raise InvalidDataError(f"{table.name} has no judgment", remedy=f"write a, b or tie into its column {CHOICE}")
    if len(found) < table.count:
        table.report(f"left out {pluralize(table.count - len(found), 'row')} without a choice, or with a repeated one")
    return list(found.values())


def _name_of(pair: items.Item) -> str:
    return f"pair-{hash_of(pair)[:_NAME_DIGITS]}"


def _group_columns(prompts: Prompts) -> list[Column]:
    return [each for each in with_role(prompts.view.columns, "unused") if each.kind == "category"]


def _blank_row(prompts: Prompts, index: int) -> dict[str, str]:
    pair = prompts.row(index)
    blanks = dict.fromkeys([CHOICE, WRITTEN, *(each.name for each in _group_columns(prompts))], "")
    return {PAIR: _name_of(prompts.posted[index]), **pair, PROMPT: judgments.prompt_text(pair[PROMPT]), **blanks}


def _read_choice(cell: str | None, written: str | None) -> Choice | None:
    name = (cell or "").strip().lower()
    if not name and (written or "").strip():
        raise InvalidDataError(
            "the row has your own answer, but no choice", remedy="also say which of the two is better"
        )
    if name and name not in Choice:
        raise InvalidDataError(f"the choice is {name[:60]!r}", expected="one of a, b and tie")
    return Choice(name) if name else None


def _texts_of(prompt: judgments.Prompt | None, first: str, second: str) -> tuple[str, ...]:
    return judgments.prompt_text(prompt).strip(), first.strip(), second.strip()


def _find(
    row: dict[str, Any], choice: Choice, by_texts: dict[tuple[str, ...], items.Cells]
) -> tuple[items.Cells | None, Choice]:
    """Return the posted pair with the texts of a row, and the row's `choice` in that pair's order."""
    first, second = (row[name][0]["content"] for name in (ANSWER_A, ANSWER_B))
    if pair := by_texts.get(_texts_of(row[PROMPT], first, second)):
        return pair, choice
    return by_texts.get(_texts_of(row[PROMPT], second, first)), choice.opposite
