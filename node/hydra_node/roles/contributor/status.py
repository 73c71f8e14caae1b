"""Read the states of a wallet's data submissions from the chain."""

from dataclasses import dataclass

from hydra_node.chain.bindings.events import Committed
from hydra_node.chain.contracts.projection import Projection, projection_of
from hydra_node.chain.enums import SubmissionState
from hydra_node.chain.rpc.clock import chain_time
from hydra_node.protocol.campaigns.budget_queue import reveal_deadline
from hydra_node.protocol.campaigns.schedule import expected_pay_at
from hydra_node.protocol.campaigns.scores import submission_bit
from hydra_node.protocol.terms import finality_seconds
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
        claimed_wei: What the contributor has claimed from this campaign, for all of its submissions.
        pay_expected_at: The Unix time by which a pending submission should be paid unless somebody appeals.
    """

    submission: int
    campaign: int
    state: str
    reveal_until_at: int | None
    items: int
    claimed_wei: int
    pay_expected_at: int | None


def statuses(session: Session) -> list[SubmissionStatus]:
    """Return the status of every submission of data that the wallet has made on this chain. Needs no password."""
    address = session.address
    client = session.reader
    client.history.refresh()
    projection = projection_of(client.history)
    now = chain_time(client.rpc)
    finality = finality_seconds(client)
    found = []
    for number, each in projection.submissions.items():
        if each.contributor == address:
            (commit,) = client.history.find(Committed, submission_id=number)
            reveal_by = reveal_deadline(client.history, commit)
            state = submission_state(projection, number, is_late=now >= reveal_by)
            reveal_until = reveal_by if state == "committed" else None
            claimed = projection.claimed.get((each.job_id, address), 0)
            is_pending = state in ("committed", "revealed")
            pay_at = expected_pay_at(client.history, each.job_id, now, finality) if is_pending else None
            found.append(SubmissionStatus(number, each.job_id, state, reveal_until, each.item_count, claimed, pay_at))
    return found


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
