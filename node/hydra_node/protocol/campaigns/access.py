"""Access control for sealed submissions, derived only from the chain so that all key holders agree."""

from collections.abc import Mapping
from enum import Enum

from hydra_node.chain.bindings.events import Accepted, CommitteeDrawn, Revealed, Revoked, VoteOpened
from hydra_node.chain.contracts.client import ChainClient
from hydra_node.chain.contracts.lifecycle import job_state
from hydra_node.chain.contracts.projection import validator_weights
from hydra_node.chain.enums import State
from hydra_node.chain.events.store import EventStore
from hydra_node.protocol.campaigns.keyring import KeyRecord

KEY_STAKE_PERCENT = 98


class Access(Enum):
    """The items of a submission that a wallet may decrypt."""

    NONE = "none"
    ACCEPTED = "accepted items"
    ALL = "all items"


def get_access(client: ChainClient, job_id: int, wallet: str) -> Access:
    """Return what `wallet` may decrypt of a campaign's revealed, unrevoked submissions.

    Committee members and jurors may decrypt all items until the campaign ends. The sponsor may decrypt accepted items
    after settlement, when the rewards are final.
    """
    history = client.history
    wallet = wallet.lower()
    job = job_state(history, job_id)
    if job.ended_at:
        return Access.ACCEPTED if job.state == State.SETTLED and job.sponsor.lower() == wallet else Access.NONE
    if not job.started_at:
        return Access.NONE
    draw = history.find(CommitteeDrawn, job_id=job_id)[-1].committee.draw
    members = {event.validator.lower() for event in history.find(Accepted, job_id=job_id, draw=draw)}
    if wallet in members:
        return Access.ALL
    snapshots = {event.vote.snapshot for event in history.find(VoteOpened, job_id=job_id)} - {0}
    juries = (validator_weights(history, snapshot) for snapshot in snapshots)
    return Access.ALL if any(wallet in _largest(jury) for jury in juries) else Access.NONE


def is_revoked(history: EventStore, record: KeyRecord, now: int) -> bool:
    """Return whether a payload's keys must be destroyed at chain time `now`.

    Several submissions can name one CID. Its keys remain while any of them is judged or delivered. Afterward only
    submissions with the true items root count: a copier cannot compute it from the ciphertext.
    """
    revoked = {event.submission_id: event.deferred for event in history.find(Revoked, job_id=record.job)}
    reveals = history.find(Revealed, job_id=record.job, cid=str(record.payload))
    if not revoked or not reveals:
        return False
    job = job_state(history, record.job)
    if not job.ended_at or now < job.ended_at + job.notice_seconds:
        return not any(revoked.get(event.submission_id, True) for event in reveals)
    owners = [event for event in reveals if event.items_root == record.items_root] or reveals
    return all(event.submission_id in revoked for event in owners)


def _largest(weights: Mapping[str, int]) -> set[str]:
    """Return the lowercase addresses of the fewest validators that hold KEY_STAKE_PERCENT of the weight."""
    chosen = set()
    held = 0
    total = sum(weights.values())
    for weight, validator in sorted(((weight, name.lower()) for name, weight in weights.items()), reverse=True):
        if 100 * held < KEY_STAKE_PERCENT * total:
            chosen.add(validator)
            held += weight
    return chosen
