"""A contributor's path from a file to its pay, and the handle of a submission."""

import asyncio
from collections.abc import Iterator
from dataclasses import dataclass, replace
from pathlib import Path

from hydra_node.chain.bindings.events import Revealed
from hydra_node.chain.contracts.actions import max_submission_fee, submission_fee
from hydra_node.chain.contracts.client import ChainClient
from hydra_node.chain.contracts.lifecycle import job_state
from hydra_node.chain.contracts.projection import Projection, projection_of
from hydra_node.chain.enums import SubmissionState
from hydra_node.chain.rpc.clock import chain_time, format_timestamp
from hydra_node.chain.wallet.keystore import Wallet
from hydra_node.client.datasets import Dataset
from hydra_node.client.escrow import Handle
from hydra_node.datasets.campaign_manifest import Manifest, ManifestEntry, save
from hydra_node.datasets.items import Schema
from hydra_node.datasets.readers import ReadOptions
from hydra_node.datasets.readers.table import open_table
from hydra_node.errors import HydraError
from hydra_node.events import Forgotten, Listener, Scored
from hydra_node.ipfs.ipld.cid import Cid
from hydra_node.ipfs.kubo.client import IpfsClient
from hydra_node.protocol.campaigns.abstention import UNCHECKED_PERCENT
from hydra_node.protocol.campaigns.documents import download_policy, download_scores, policy_source
from hydra_node.protocol.campaigns.invitations import committed_items
from hydra_node.protocol.campaigns.policy import CampaignPolicy
from hydra_node.protocol.campaigns.reading import to_items
from hydra_node.protocol.campaigns.schedule import expected_pay_at, format_wait, has_closed
from hydra_node.protocol.campaigns.scores import submission_bit
from hydra_node.protocol.claims import final_result
from hydra_node.protocol.terms import finality_seconds
from hydra_node.roles.contributor.admission import Admission, find_admission, key_of, redemption_message
from hydra_node.roles.contributor.submit import PreparedSubmission, Submitter, forget_submission, prepare_items
from hydra_node.roles.participant.account import require_tokens
from hydra_node.roles.sponsor.campaigns.reference import warn_of_languages
from hydra_node.session.node import Node
from hydra_node.session.registry import find_daemon
from hydra_node.session.session import Session
from hydra_node.system.terminal import pluralize


@dataclass(frozen=True)
class SubmissionStatus:
    """Where a submission stands.

    Attributes:
        state: "committed", "revealed", "settled", "revoked", "missed" if it was not revealed in time, or "unavailable"
            if validators could not fetch it. A settled one keeps its bond. The chain does not say whether validators
            could score it; `Submission.wait` returns what they accepted.
        reveal_until_at: The deadline, while it is still to be revealed.
        items: Its number of items.
        claimed_wei: What its contributor has claimed from the campaign.
        pay_expected_at: By when it should be paid unless somebody appeals, while that can be told.
    """

    submission: int
    campaign: int
    state: str
    reveal_until_at: int | None
    items: int
    claimed_wei: int
    pay_expected_at: int | None


class Submission(Handle[Scored]):
    """Data that was given to a campaign. Get one from `Campaign.submit` or `Client.submission`.

    `wait` reveals and serves the data, claims the reward and the bond, and returns the score.
    """

    def status(self) -> SubmissionStatus:
        """Return the submission's current state."""
        return next(each for each in statuses(self._session) if each.submission == self.number)

    def cancel(self) -> None:
        """Revoke the submission, delete its keys and stop serving it. This cannot erase copies that others have.

        In the commit phase, the bond returns, and in the reveal phase it is lost. After that, the data is still scored
        and delivered, and others delete their keys one notice period after the campaign ends.
        """
        client, node = self._session.signer, Node(self._session)
        self._session.confirm(
            f"Revoke submission {self.number} and delete its keys for good? In the reveal phase, this costs the bond."
        )
        count = forget_submission(client, node.folder, node.secrets(), self.number)
        text = f"submission {self.number} revoked; local keys deleted: {count}"
        self._session.report(Forgotten(text, count, submission=self.number))

    def export(self, out: str | Path) -> int:
        """Wait for the score, save the accepted items as `Dataset.export` does, and return their number.

        Raises:
            HydraError: No item was accepted.
        """
        score = self.wait()
        if not score.accepted:
            raise HydraError(f"submission {self.number} has nothing to export: {score}", expected="an accepted item")
        client = self._session.signer

        async def store(_report: Listener) -> Cid:
            async with Node(self._session).guest(client) as host:
                return await asyncio.to_thread(_store_accepted, client, host.ipfs, self.number)

        return Dataset(self._session, str(self._session.run(store))).export(out)

    async def _follow(self, report: Listener) -> Scored:
        client, node = self._session.signer, Node(self._session)
        campaign = (await asyncio.to_thread(self.status)).campaign
        async with node.shared(client, campaign) as host:
            return await Submitter(host, client, node.secrets(), campaign, report).resume(self.number)


def _store_accepted(client: ChainClient, ipfs: IpfsClient, number: int) -> Cid:
    """Store a scored submission's accepted items as a dataset. The campaign's would fetch everybody's data."""
    (revealed,) = client.history.find(Revealed, submission_id=number)
    result = final_result(client.history, revealed.job_id)
    assert result is not None
    policy = download_policy(ipfs, *policy_source(client.history, revealed.job_id))
    scores = download_scores(ipfs, result.evidence_cid)
    own = scores.of(number)
    entry = ManifestEntry(
        submission=number,
        contributor=revealed.contributor,
        payload=Cid.parse(revealed.cid),
        licence_hash=revealed.licence_hash,
        consent_hash=revealed.consent_hash,
        accepted=own.accepted,
        scores=tuple(own.buckets[index] for index in own.accepted),
    )
    schema, columns = Schema.of(policy.item_schema), policy.item_schema.typed_columns()
    licence = " OR ".join(policy.licences)
    return save(ipfs, Manifest(schema=schema, columns=columns, licence=licence, rule=scores.rule, entries=(entry,)))


def submit(
    session: Session, campaign: int, file: Path, columns: ReadOptions, license_name: str, *, invitation: str, wait: bool
) -> Submission:
    """Commit to a file's items, unless that is done. See `Campaign.submit`."""
    link_key = key_of(invitation, campaign) if invitation else None
    node = Node(session)

    async def prepare(report: Listener) -> tuple[CampaignPolicy, PreparedSubmission, bool]:
        async with node.guest(client) as host:
            submitter = Submitter(host, client, node.secrets(), campaign, report)
            policy = await submitter.policy()
            found = await asyncio.to_thread(to_items, table, policy.item_schema)
            prepared = await asyncio.to_thread(prepare_items, policy, found, license_name, table.name)
            await asyncio.to_thread(warn_of_languages, session.note, table.name, found, policy.languages)
            return policy, prepared, await submitter.is_committed(prepared)

    async def contribute(report: Listener) -> int:
        async with node.shared(client, campaign) as host:
            submitter = Submitter(host, client, node.secrets(), campaign, report)
            if wait:
                return await submitter.contribute(prepared)
            service = find_daemon(node.folder)
            if service and not service.unlocked:  # it could not sign the reveal, and the bond would be lost
                number = await submitter.contribute(prepared, wait=False)
            else:
                number = await submitter.commit(prepared)
            await asyncio.to_thread(node.hand_over, report, campaign, number)
            return number

    with open_table(file, columns, session.note, publishes=True) as table:
        client = session.signer
        policy, prepared, is_committed = session.run(prepare)
    if not is_committed:
        admission = _admit(client, campaign, link_key)
        admission.require_room(prepared.item_count)
        prepared = replace(prepared, admission=admission)
        for line in _prospects(client, campaign, policy, admission):
            session.note(line)
        invited = admission.invitation is not None
        session.confirm(_question(client, campaign, policy, prepared.item_count, license_name, invited=invited))
    try:
        return Submission(session, session.run(contribute))
    except BaseException:
        if not wait:  # the bond may be at stake already, and nobody else would reveal the data
            session.daemon.ensure_running(session)
        raise


def _admit(client: ChainClient, campaign: int, link_key: Wallet | None) -> Admission:
    client.history.refresh()
    if has_closed(client, campaign):
        raise HydraError(f"campaign {campaign} no longer accepts data", remedy="see: hydra-node campaign list")
    if link_key is None:
        return find_admission(client.history, campaign, client.address)
    admission = find_admission(client.history, campaign, client.address, link_key.address)
    return replace(admission, redemption=link_key.sign_typed_data(redemption_message(client, campaign, client.address)))


def _prospects(client: ChainClient, campaign: int, policy: CampaignPolicy, admission: Admission) -> Iterator[str]:
    """Yield what a contributor should know about its pay before it commits."""
    job = job_state(client.history, campaign)
    if policy.instructions:
        yield f"the sponsor writes: {' '.join(policy.instructions.split())}"
    yield (
        f"an ordinary item earns up to {client.currency.format(policy.price_wei)}; "
        f"{committed_items(client.history, campaign):,} of {policy.wanted_items(job.reward - job.validator_fee):,} "
        "wanted items are submitted, and beyond that number the pay is shared"
    )
    invitation = admission.invitation
    if invitation:
        yield f"you are invited for {invitation.room:,} more items, so your bonuses count while the reward lasts"
    else:
        yield "you are not invited: bonuses for wanted groups and rare items go to invited contributors only"
        yield f"items of thin classes and further languages share at most {UNCHECKED_PERCENT}% of the reward"
    if admission.promised_items and not (invitation and invitation.paid_first):
        yield (
            f"up to {admission.promised_items:,} items are promised to invited contributors; "
            "they and their bonuses are paid before you, which can leave nothing"
        )
    now = chain_time(client.rpc)
    pay_at = expected_pay_at(client.history, campaign, now, finality_seconds(client))
    if pay_at:
        yield f"the pay is expected within {format_wait(pay_at - now)}, by {format_timestamp(pay_at)}"


def _question(
    client: ChainClient, campaign: int, policy: CampaignPolicy, items: int, licence: str, *, invited: bool
) -> str:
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
    sealed = ", sealed for the validators and (paid items only) the sponsor," if policy.sealed else ""
    return (
        f"Submit {pluralize(items, 'item')}{sealed} under {licence} to '{policy.title}', "
        f"bond {client.currency.format(bond, 'up')}, fee {client.currency.format(fee, 'up')} "
        f"(up to {most} if others commit first)? You agree: {policy.consent}"
    )


def statuses(session: Session) -> list[SubmissionStatus]:
    """Return the states of the wallet's submissions."""
    address = session.address
    client = session.reader
    client.history.refresh()
    projection = projection_of(client.history)
    now = chain_time(client.rpc)
    finality = finality_seconds(client)
    found = []
    for number, each in projection.submissions.items():
        if each.contributor == address:
            state = submission_status(projection, number, now)
            reveal_until = projection.campaigns[each.job_id].reveal_end if state == "committed" else None
            claimed = projection.claimed.get((each.job_id, address), 0)
            is_pending = state in ("committed", "revealed")
            pay_at = expected_pay_at(client.history, each.job_id, now, finality) if is_pending else None
            found.append(SubmissionStatus(number, each.job_id, state, reveal_until, each.item_count, claimed, pay_at))
    return found


def submission_status(projection: Projection, submission: int, now: int) -> str:
    """Return a submission's one-word status at chain time `now`."""
    found = projection.submissions[submission]
    if found.state is SubmissionState.COMMITTED and now >= projection.campaigns[found.job_id].reveal_end:
        return "missed"
    result = projection.rewards.get(found.job_id)
    if found.state is SubmissionState.REVEALED and result:
        unavailable = sum(word << 256 * index for index, word in enumerate(result.penalties))
        return "unavailable" if unavailable & submission_bit(submission) else "settled"
    return found.state.name.lower()
