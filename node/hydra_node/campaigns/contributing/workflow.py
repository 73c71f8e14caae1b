"""What a user goes through to submit a file to a campaign: checking the data, seeing the terms, and consenting.

The transactions and the delivery are left to `Submitter`.
"""

import asyncio
from collections.abc import Iterator
from dataclasses import replace
from pathlib import Path

from hydra_node.campaigns.contributing import sheets
from hydra_node.campaigns.contributing.admission import Admission, find_admission, redemption_message
from hydra_node.campaigns.contributing.submit import PreparedSubmission, Submitter, forget_submission, prepare_items
from hydra_node.campaigns.invitation_links import invitation_key
from hydra_node.chain.contracts.actions import max_submission_fee, submission_fee
from hydra_node.chain.contracts.client import ChainClient
from hydra_node.chain.rpc.clock import chain_time, format_timestamp
from hydra_node.chain.wallet.keystore import Wallet
from hydra_node.datasets import judgments
from hydra_node.datasets.audio.pseudonyms import Pseudonyms
from hydra_node.datasets.columns import abbreviate
from hydra_node.datasets.errors import InvalidDataError
from hydra_node.datasets.items import Item
from hydra_node.datasets.lineage import GROUP_ONLY
from hydra_node.datasets.readers import ReadOptions
from hydra_node.datasets.readers.table import Table, open_table
from hydra_node.errors import HydraError
from hydra_node.escrow.committee import recovery_for
from hydra_node.events import Listener, Notice, Scored
from hydra_node.funds.account import require_tokens
from hydra_node.protocol.access import describe_readers
from hydra_node.protocol.campaigns.agreement import ADVISED_JUDGMENTS
from hydra_node.protocol.campaigns.policy import CampaignPolicy
from hydra_node.protocol.campaigns.prompts import Prompts, download_prompts
from hydra_node.protocol.campaigns.row_view import RowView
from hydra_node.protocol.campaigns.schedule import expected_pay_at, format_wait, has_closed
from hydra_node.protocol.campaigns.table_conversion import nonblank_items
from hydra_node.protocol.campaigns.unchecked_cases import UNCHECKED_PERCENT
from hydra_node.protocol.terms import finality_seconds
from hydra_node.session.node import WalletNode
from hydra_node.session.session import Session
from hydra_node.system.terminal import pluralize


def submit(
    session: Session,
    campaign: int,
    data: str | Path,
    columns: ReadOptions,
    *,
    invitation: str,
    wait: bool,
) -> int:
    """Submit a file or folder to a campaign, once the user has agreed to its terms, and return the submission's ID.

    Submitting the same data again resumes the first submission. `Campaign.submit` describes the arguments.
    """
    link_key = invitation_key(invitation, campaign) if invitation else None
    node = WalletNode(session)

    async def prepare(report: Listener) -> tuple[CampaignPolicy, PreparedSubmission, bool]:
        async with node.guest(client) as host:
            submitter = Submitter(host, client, node.secrets(), campaign, report)
            policy = await submitter.policy()
            prompts = await asyncio.to_thread(download_prompts, host.ipfs, policy) if policy.prompts else None
            if prompts and policy.view.has_judgments:
                salt = judgments.salt_from(client.derive_secret(f"judgment-salt/{campaign}"))
                found = await asyncio.to_thread(sheets.read_sheet, table, prompts, salt)
            else:
                found = await asyncio.to_thread(read_items, table, policy.view, prompts)
            prepared = await asyncio.to_thread(prepare_items, policy, found, table.name)
            return policy, prepared, await submitter.is_committed(prepared)

    async def contribute(report: Listener) -> int:
        async with node.shared(client, campaign) as host:
            submitter = Submitter(host, client, node.secrets(), campaign, report)
            recovery = await recovery_for(client, host, campaign, report)
            number = await recovery.run(lambda: submitter.contribute(prepared, wait=wait))
            if not wait:
                await asyncio.to_thread(node.hand_over, report, campaign, number)
            return number

    reading = replace(columns, keep_marks=True)  # a transcript must stay equal to the campaign's prompt
    pseudonyms = Pseudonyms(session.config.home)
    with open_table(data, reading, session.note, publishes=True, pseudonyms=pseudonyms, to_judge=True) as table:
        client = session.signer
        policy, prepared, is_committed = session.run(prepare)
    if is_committed:
        # The user is asked nothing here, so no new deposit may be paid if the earlier submission has just lapsed.
        prepared = replace(prepared, only_resume=True)
    else:
        admission = _admit(client, campaign, policy, link_key)
        admission.require_room(prepared.item_count)
        prepared = replace(prepared, admission=admission)
        for line in _describe_expected_pay(client, campaign, policy, admission, prepared.item_count):
            session.note(line)
        invited = admission.invitation is not None
        session.confirm(_consent_question(client, campaign, policy, prepared.item_count, invited=invited))
    try:
        return session.run(contribute)
    except BaseException:
        if not wait:  # the bond may be at stake already, and nobody else would reveal the data
            session.daemon.ensure_running(session)
        raise


def read_items(table: Table, view: RowView, prompts: Prompts | None) -> list[Item]:
    """Encode all rows of a contributor's table as the items of a campaign, whose columns `view` describes.

    Raises:
        InvalidDataError: A row does not fit the columns or, if the sponsor has posted `prompts`, answers none of them.
    """
    located = nonblank_items(table, view)
    unknown = [where for where, item in located if prompts and prompts.find(item) is None]
    if prompts and unknown:
        raise InvalidDataError(
            f"no prompt of the campaign matches {pluralize(len(unknown), 'row')}, such as {unknown[0]}",
            expected=f"{abbreviate(prompts.names)} exactly as the sponsor posted it",
            remedy="copy the prompts from the sponsor's file, or answer them on the campaign's page",
        )
    return [item for _, item in located]


def _admit(client: ChainClient, campaign: int, policy: CampaignPolicy, link_key: Wallet | None) -> Admission:
    client.history.refresh()
    if has_closed(client, campaign):
        raise HydraError(f"campaign {campaign} no longer accepts data", remedy="see: hydra-node job list")
    if link_key is None:
        return find_admission(client.history, campaign, client.address, policy=policy)
    admission = find_admission(client.history, campaign, client.address, link_key.address, policy=policy)
    return replace(admission, redemption=link_key.sign_typed_data(redemption_message(client, campaign, client.address)))


def _describe_expected_pay(
    client: ChainClient, campaign: int, policy: CampaignPolicy, admission: Admission, items: int
) -> Iterator[str]:
    """Yield what a contributor should know about its pay before it commits."""
    if policy.instructions:
        yield f"the sponsor writes: {' '.join(policy.instructions.split())}"
    amount = client.currency.format
    yield (
        f"an ordinary item earns up to {amount(policy.price_wei)}; {amount(items * policy.price_wei)} is set "
        f"aside for your {pluralize(items, 'item')}, and nobody who comes later can take it"
    )
    if policy.view.has_judgments:
        yield (
            "judgments are paid for agreeing with other people's more than a guess would; with fewer than "
            f"{ADVISED_JUDGMENTS} in all, that may not show"
        )
    invitation = admission.invitation
    if invitation:
        most = amount(invitation.max_items * policy.price_wei)
        yield f"you are invited for {invitation.room:,} more items, and earn at most {most} in all, bonuses included"
    else:
        yield "you are not invited: bonuses for wanted groups and rare items go to invited contributors only"
        unchecked = admission.unchecked
        if unchecked < items:
            yield (
                f"but only {unchecked:,} are covered if validators cannot check them, as in rare classes and further "
                f"languages: strangers' unchecked items earn at most {UNCHECKED_PERCENT}% of the budget"
            )
    now = chain_time(client.rpc)
    pay_at = expected_pay_at(client.history, campaign, now, finality_seconds(client))
    if pay_at:
        yield f"the pay is expected within {format_wait(pay_at - now)}, by {format_timestamp(pay_at)}"


def _consent_question(client: ChainClient, campaign: int, policy: CampaignPolicy, items: int, *, invited: bool) -> str:
    """Return what a contributor must agree to. Raises HydraError if the wallet cannot pay, or could only lose."""
    bond = client.submissions.terms(campaign).bond
    fee = submission_fee(client, campaign, items, invited=invited)
    if fee >= items * policy.price_wei:
        raise HydraError(
            f"the fee of {client.currency.format(fee, 'up')} exceeds the price of {items} items",
            remedy="fees rise steeply as a campaign fills: submit fewer items, or choose another campaign",
        )
    require_tokens(client, bond + fee)
    most = client.currency.format(max_submission_fee(client, campaign, items, invited=invited), "up")
    price = client.about_money(
        f", bond {client.currency.format(bond, 'up')}, fee {client.currency.format(fee, 'up')} "
        f"(up to {most} if others commit first)"
    )
    terms = "for this group only, not to be published," if policy.license == GROUP_ONLY else f"under {policy.license}"
    return (
        f"Submit {pluralize(items, 'item')} {terms} to '{policy.title}'{price}? "
        f"{describe_readers(client)} You agree: {policy.consent}"
    )


async def resume(session: Session, report: Listener, campaign: int, number: int) -> Scored:
    """Start the wallet's node, continue submission `number` until it is scored and paid, and return its result."""
    client, node = session.signer, WalletNode(session)
    async with node.shared(client, campaign) as host:
        submitter = Submitter(host, client, node.secrets(), campaign, report)
        recovery = await recovery_for(client, host, campaign, report)
        return await recovery.run(lambda: submitter.resume(number))


def revoke(session: Session, number: int) -> None:
    """Withdraw the submission with the ID `number` and delete its data from this machine, once the user has agreed."""
    client, node = session.signer, WalletNode(session)
    cost = client.about_money(" Until the campaign closes, this costs the bond.")
    session.confirm(f"Revoke submission {number} for good?{cost}")
    forget_submission(client, node.folder, node.secrets(), number)
    text = f"submission {number} revoked; later jobs and exports leave it out, but earlier ones and copies keep it"
    session.report(Notice(text, submission=number))
