"""Read the states of a wallet's data submissions from the chain."""

import asyncio
from collections import Counter
from collections.abc import Mapping
from dataclasses import dataclass

from hydra_node.chain.bindings.events import Committed
from hydra_node.chain.contracts.projection import Projection, projection_of
from hydra_node.chain.enums import SubmissionState
from hydra_node.chain.rpc.clock import chain_time
from hydra_node.errors import HydraError
from hydra_node.events import Listener, Note
from hydra_node.protocol.campaigns.budget_queue import reveal_deadline
from hydra_node.protocol.campaigns.documents import download_scores
from hydra_node.protocol.campaigns.schedule import expected_pay_at
from hydra_node.protocol.campaigns.scores import submission_bit
from hydra_node.protocol.terms import finality_seconds
from hydra_node.session.node import WalletNode
from hydra_node.session.session import Session


@dataclass(frozen=True)
class SubmissionStatus:
    """The progress of one submission of data to a campaign, as `hydra-node data status` shows it.

    Attributes:
        submission: The submission's ID.
        campaign: The campaign's ID.
        state: "committed" once its hash is on chain, "revealed" once its CID is too, and "settled" once the campaign
            has been scored. Otherwise "revoked" if the contributor has withdrawn it, "missed" if it was not revealed in
            time, or "unavailable" if validators could not fetch it. "settled" means that the deposit is returned, and
            not that any item was accepted: `Submission.wait` tells that.
        reveal_until_at: The Unix time by which the data must be revealed, or None unless the state is "committed".
        items: The number of submitted items.
        claimed_wei: What the contributor has claimed for this submission. It is None if a campaign has paid for several
            of the wallet's submissions, and no peer provides the scores that say how much for each.
        pay_expected_at: The Unix time by which a pending submission should be paid unless somebody appeals.
    """

    submission: int
    campaign: int
    state: str
    reveal_until_at: int | None
    items: int
    claimed_wei: int | None
    pay_expected_at: int | None


def own_submissions(session: Session) -> list[Committed]:
    """Return the event with which each of the wallet's submissions was committed on this chain. Needs no password."""
    history = session.reader.history
    history.refresh()
    return history.find(Committed, contributor=session.address)


def statuses(session: Session, campaign: int | None = None) -> list[SubmissionStatus]:
    """Return the status of the wallet's submissions of data, to one `campaign` or to all. Needs no password."""
    commits = [each for each in own_submissions(session) if campaign in (None, each.job_id)]
    client = session.reader
    projection = projection_of(client.history)
    now = chain_time(client.rpc)
    finality = finality_seconds(client)
    claimed = _claimed_by_submission(session, projection, commits)
    found = []
    for each in commits:
        number = each.submission_id
        reveal_by = reveal_deadline(client.history, each)
        state = submission_state(projection, number, is_late=now >= reveal_by)
        reveal_until = reveal_by if state == "committed" else None
        is_pending = state in ("committed", "revealed")
        pay_at = expected_pay_at(client.history, each.job_id, now, finality) if is_pending else None
        found.append(
            SubmissionStatus(number, each.job_id, state, reveal_until, each.item_count, claimed[number], pay_at)
        )
    return found


def _claimed_by_submission(session: Session, projection: Projection, commits: list[Committed]) -> dict[int, int | None]:
    """Return the wei claimed for each submission, by ID. The chain has only a wallet's total in each campaign."""
    counts = Counter(each.job_id for each in commits)
    totals = {campaign: projection.claimed.get((campaign, session.address), 0) for campaign in counts}
    shared = {each: projection.rewards[each].evidence_cid for each in counts if counts[each] > 1 and totals[each]}
    amounts = _fetch_amounts(session, shared) if shared else {}
    claimed: dict[int, int | None] = {}
    for each in commits:
        if each.job_id not in shared:
            claimed[each.submission_id] = totals[each.job_id]
        else:
            scored = amounts.get(each.job_id)
            claimed[each.submission_id] = None if scored is None else scored.get(each.submission_id, 0)
    return claimed


def _fetch_amounts(session: Session, reports: Mapping[int, str]) -> dict[int, dict[int, int]]:
    """Return each submission's reward by campaign, given the CIDs of their scores. What no peer has is left out."""
    amounts = {}

    async def fetch(report: Listener) -> None:
        async with WalletNode(session).ephemeral(session.reader) as host:

            async def read(campaign: int) -> None:
                try:
                    scores = await asyncio.to_thread(download_scores, host.ipfs, reports[campaign])
                except HydraError as error:
                    report(Note(f"the pay for each submission to campaign {campaign} is unavailable: {error.what}"))
                else:
                    amounts[campaign] = {each.id: each.amount for each in scores.submissions}

            await asyncio.gather(*map(read, reports))

    session.run(fetch)
    return amounts


def submission_state(projection: Projection, submission: int, *, is_late: bool) -> str:
    """Return the word for a submission's progress, such as "revealed". `SubmissionStatus.state` lists the words.

    Args:
        projection: The contracts' state, as derived from their events.
        submission: The submission's ID.
        is_late: Whether the deadline for revealing the submission's data has passed.
    """
    found = projection.submissions[submission]
    is_overdue = found.state is SubmissionState.COMMITTED and is_late
    if is_overdue or found.state is SubmissionState.EXPIRED:
        return "missed"
    result = projection.rewards.get(found.job_id)
    if found.state is SubmissionState.REVEALED and result:
        # The result marks each submission that validators could not fetch with one bit, in words of 256 bits.
        unavailable = sum(word << 256 * index for index, word in enumerate(result.penalties))
        return "unavailable" if unavailable & submission_bit(submission) else "settled"
    return found.state.name.lower()
