"""Who may have the keys to a sealed submission, read from the chain alone, so that every holder decides alike."""

from __future__ import annotations

from collections.abc import Callable, Iterable
from enum import Enum

from hydra_node.chain.enums import State
from hydra_node.chain.events.logs import Event

Find = Callable[..., Iterable[Event]]
"""`EventStore.find`, or `Watch.find`."""


class Access(Enum):
    """How much of a submission somebody may open."""

    NONE = "none"
    ACCEPTED = "accepted items"
    ALL = "all items"


def access_of(find: Find, job: int, payload: str, wallet: str) -> Access:
    """What `wallet` may open of the payload with the CID `payload`, submitted to campaign `job`.

    Those who were drawn to judge it open everything. The sponsor opens what was accepted once the campaign is settled:
    then the reward can be claimed, and nobody can dispute it away. What its contributor revoked, nobody opens.
    """
    if is_revoked(find, job, payload):
        return Access.NONE
    if wallet.lower() in _judges(find, job):
        return Access.ALL
    settled = any(event.args["state"] == State.SETTLED for event in find("StateChanged", "JobEscrow", jobId=job))
    sponsors = {str(event.args["sponsor"]).lower() for event in find("JobOpened", "JobEscrow", jobId=job)}
    return Access.ACCEPTED if settled and wallet.lower() in sponsors else Access.NONE


def is_revoked(find: Find, job: int, payload: str) -> bool:
    """Whether the contributor took the submission with this payload back."""
    revoked = {event.args["submissionId"] for event in find("Revoked", "SubmissionRegistry", jobId=job)}
    revealed = find("Revealed", "SubmissionRegistry", jobId=job, cid=payload)
    return any(event.args["submissionId"] in revoked for event in revealed)


def _judges(find: Find, job: int) -> set[str]:
    """The members of every committee of the campaign, and of every jury over its result, in lower case."""
    rounds = find("RoundOpened", "QualityRounds", jobId=job)
    judges = {str(member) for opened in rounds for member in opened.args["committee"]}
    for challenge in find("Challenged", "DisputeManager", jobId=job):
        for jury in find("JurySeated", "DisputeManager", disputeId=challenge.args["disputeId"]):
            judges |= {str(juror) for juror in jury.args["jurors"]}
    return {judge.lower() for judge in judges}
