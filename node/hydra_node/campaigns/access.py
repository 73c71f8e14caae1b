"""Access control for sealed submissions, derived only from chain events so that all key holders agree."""

from __future__ import annotations

from collections.abc import Callable, Iterable
from enum import Enum

from hydra_node.chain.enums import State
from hydra_node.chain.events.logs import Event

Find = Callable[..., Iterable[Event]]
"""An event query, such as `EventStore.find`."""


class Access(Enum):
    """The items of a submission that a wallet may decrypt."""

    NONE = "none"
    ACCEPTED = "accepted items"
    ALL = "all items"


def get_access(find: Find, job: int, payload: str, wallet: str) -> Access:
    """Return the access level of `wallet` for the payload CID submitted to campaign `job`.

    Committee members and jurors may decrypt all items. The sponsor may decrypt accepted items after settlement, when
    the reward is claimable and can no longer be disputed. Revoked submissions grant no access.
    """
    if is_revoked(find, job, payload):
        return Access.NONE
    if wallet.lower() in _validators(find, job):
        return Access.ALL
    settled = any(event.args["state"] == State.SETTLED for event in find("StateChanged", "JobEscrow", jobId=job))
    sponsors = {str(event.args["sponsor"]).lower() for event in find("JobOpened", "JobEscrow", jobId=job)}
    return Access.ACCEPTED if settled and wallet.lower() in sponsors else Access.NONE


def is_revoked(find: Find, job: int, payload: str) -> bool:
    revoked = {event.args["submissionId"] for event in find("Revoked", "SubmissionRegistry", jobId=job)}
    revealed = find("Revealed", "SubmissionRegistry", jobId=job, cid=payload)
    return any(event.args["submissionId"] in revoked for event in revealed)


def _validators(find: Find, job: int) -> set[str]:
    """Return the lowercase addresses of all committee members and jurors of the campaign."""
    rounds = find("RoundOpened", "QualityRounds", jobId=job)
    validators = {str(member) for opened in rounds for member in opened.args["committee"]}
    for challenge in find("Challenged", "DisputeManager", jobId=job):
        for jury in find("JurySeated", "DisputeManager", disputeId=challenge.args["disputeId"]):
            validators |= {str(juror) for juror in jury.args["jurors"]}
    return {validator.lower() for validator in validators}
