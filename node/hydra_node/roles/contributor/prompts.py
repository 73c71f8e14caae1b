"""A contributor's prompts: get those that are most needed, and check the answers before any fee is paid."""

import asyncio
from collections.abc import Sequence
from pathlib import Path

from hydra_node.chain.bindings.events import Revealed
from hydra_node.datasets.audio import SAMPLE_RATE
from hydra_node.datasets.columns import Column, abbreviate
from hydra_node.datasets.errors import InvalidDataError
from hydra_node.datasets.items import Item
from hydra_node.datasets.readers.table import Table
from hydra_node.errors import HydraError, InvalidOptionError
from hydra_node.events import Listener
from hydra_node.p2p.host import Host
from hydra_node.protocol.campaigns.answer_sheet import heading, read_answers, write_sheet
from hydra_node.protocol.campaigns.assignment import ANSWERED, fetch_counts, most_needed, place_of
from hydra_node.protocol.campaigns.policy import CampaignPolicy
from hydra_node.protocol.campaigns.prompts import Prompts, download_prompts
from hydra_node.protocol.campaigns.schedule import has_closed
from hydra_node.protocol.jobs.registration import committee_peers
from hydra_node.roles.contributor.admission import find_admission
from hydra_node.roles.participant.documents import fetch_policy
from hydra_node.roles.participant.invitation_links import key_of
from hydra_node.session.node import WalletNode
from hydra_node.session.session import Session
from hydra_node.system.terminal import pluralize

DEFAULT_COUNT = 50
_SHOWN_CLASSES = 200


def save_prompts(session: Session, campaign: int, folder: Path, count: int, invitation: str) -> Path:
    """Write a sheet with the most needed prompts, and return its file. See `Campaign.prompts`."""
    if count < 1:
        raise InvalidOptionError(f"--count is {count}", expected="at least 1")
    if folder.exists() and (not folder.is_dir() or any(folder.iterdir())):
        raise HydraError(f"{folder} already exists, and may hold your answers", remedy="name a new folder")
    link_key = key_of(invitation, campaign).address if invitation else ""
    client = session.signer
    client.history.refresh()
    # Nobody should find out only after the work that it cannot be submitted.
    room = find_admission(client.history, campaign, client.address, link_key).room
    if has_closed(client, campaign):
        raise HydraError(f"campaign {campaign} no longer accepts data", remedy="see: hydra-node job list")

    async def fetch(_: Listener) -> tuple[CampaignPolicy, Prompts, bytes]:
        async with WalletNode(session).guest(client) as host:
            policy = await fetch_policy(client, host, campaign)
            if policy.prompts is None:
                raise HydraError(f"campaign {campaign} has no prompts", remedy="send your own data with: data submit")
            prompts = await asyncio.to_thread(download_prompts, host.ipfs, policy)
            return policy, prompts, await _counts(session, host, campaign, prompts)

    policy, prompts, counts = session.run(fetch)
    place = place_of(client.history, campaign, client.address, link_key)
    chosen = most_needed(counts, place, min(count, room), test_indices=prompts.test_indices)
    if not chosen:
        raise HydraError(f"you have answered all prompts of campaign {campaign}")
    folder.mkdir(parents=True, exist_ok=True)
    sheet = write_sheet(folder, prompts, chosen)
    session.note(f"answers are given under the license {policy.license}. To submit them, you agree: {policy.consent}")
    if policy.instructions:
        session.note(f"the sponsor writes: {' '.join(policy.instructions.split())}")
    session.note(f"{sheet} has {len(chosen):,} of {len(prompts):,} prompts. Leave a row blank to skip it, or fill in:")
    for column in prompts.answer_columns:
        session.note(f"  {heading(column)!r}: {_describe(column)}")
    return sheet


def check_answers(table: Table, prompts: Prompts) -> list[Item]:
    """Return the items of a table. Raises InvalidDataError for a row whose prompt the sponsor has not posted."""
    located = read_answers(table, prompts)
    unknown = [where for where, item in located if prompts.find(item) is None]
    if unknown:
        raise InvalidDataError(
            f"no prompt of the campaign matches {pluralize(len(unknown), 'row')}, such as {unknown[0]}",
            expected=f"{abbreviate(prompts.names)} exactly as the sponsor posted it",
            remedy="get a sheet to fill in with: hydra-node data prompts",
        )
    return [item for _, item in located]


async def warn_of_second_answers(
    session: Session, host: Host, campaign: int, prompts: Prompts, found: Sequence[Item]
) -> None:
    """Warn of items that answer a prompt again. It is allowed, since the first answer may yet be rejected."""
    counts = await _counts(session, host, campaign, prompts)
    earlier = [index for index, count in enumerate(counts) if count == ANSWERED]
    again = len(found) - len(set(map(prompts.find, found)).difference(earlier))
    if again:
        session.note(f"WARNING: {again:,} of {len(found):,} rows answer a prompt again; only one answer is paid")


async def _counts(session: Session, host: Host, campaign: int, prompts: Prompts) -> bytes:
    client = session.signer
    validators = await asyncio.to_thread(committee_peers, client, campaign)
    counts = await fetch_counts(host, validators.values(), campaign, client.address, len(prompts))
    if counts is None and client.history.latest(Revealed, job_id=campaign):
        session.note("no validator said which prompts have answers, so earlier answers are not counted, not even yours")
    return counts or bytes(len(prompts))


def _describe(column: Column) -> str:
    """Say what belongs in a column of a sheet."""
    names = abbreviate(column.names, _SHOWN_CLASSES)
    if column.role == "unused":
        return f"optional, such as {abbreviate(column.names)}" if names else "an optional number"
    if column.kind == "audio":
        return f"the name of your recording of up to {column.shape[0] / SAMPLE_RATE:g} s, saved in the same folder"
    if column.kind == "text":
        return f"text of up to {column.shape[0]:,} bytes"
    return {
        "image": "the name of your photo, saved in the same folder",
        "category": f"one of {names}",
    }.get(column.kind, column.describe())
