"""The one state machine that takes a submission from its commitment to its pay. Start at `progress`.

Of two equal items, validators pay for the one that was announced first. If a contributor simply published its data,
somebody could copy it and get ahead. So a submission is first *committed*, which posts only a salted hash with a
deposit called the *bond*. Once that transaction is final, it is *revealed*, which posts the data's CID.

    QUEUED ──> COMMITTED ──> REVEALED ──> SCORED
      │            │            │
    FAILED       MISSED      UNSCORED          a withdrawal leads to REVOKED

No stage is stored. It follows from the chain's events each time, so a crash or a reorganization leaves nothing to undo.
This module sends nothing. `contributing.submit` takes the steps for a wallet, and a gateway's relayers for browsers.
"""

from dataclasses import dataclass, replace
from enum import Enum, StrEnum, auto
from typing import NamedTuple

from hydra_node.chain.bindings.events import Committed, Revealed, Revoked
from hydra_node.chain.contracts.lifecycle import job_state
from hydra_node.chain.events.store import EventStore
from hydra_node.protocol.campaigns.budget_queue import reveal_deadline
from hydra_node.protocol.claims import final_result


class Stage(StrEnum):
    """How far a submission has come on the chain. The values are the words that a gateway's page receives."""

    QUEUED = auto()
    COMMITTED = auto()
    REVEALED = auto()
    SCORED = auto()
    FAILED = auto()  # it was never committed
    MISSED = auto()  # it was not revealed in time
    REVOKED = auto()
    UNSCORED = auto()  # the campaign ended without a result

    @property
    def is_lost(self) -> bool:
        """Whether the submission has no place in its campaign, so that the same items may be submitted again."""
        return self in (Stage.FAILED, Stage.MISSED, Stage.REVOKED)


class NextStep(Enum):
    """What must happen next to a submission."""

    COMMIT = auto()
    AWAIT_FINALITY = auto()
    REVEAL = auto()
    REVOKE = auto()
    SERVE = auto()  # the data, until the campaign has a result
    COLLECT = auto()  # the bond, and any pay
    ERASE = auto()  # the data, which its contributor has taken back
    NONE = auto()


_USUAL_STEPS = {
    Stage.QUEUED: NextStep.COMMIT,
    Stage.COMMITTED: NextStep.REVEAL,
    Stage.REVEALED: NextStep.SERVE,
    Stage.SCORED: NextStep.COLLECT,
    Stage.UNSCORED: NextStep.COLLECT,
    Stage.FAILED: NextStep.NONE,
    Stage.MISSED: NextStep.NONE,
}


class SubmissionProgress(NamedTuple):
    """A submission's stage, and its next step."""

    stage: Stage
    step: NextStep


@dataclass(frozen=True, slots=True, kw_only=True)
class Facts:
    """All that decides a submission's `progress`.

    Attributes:
        now: The chain time.
        deadline: The chain time from which it can no longer be committed or, once it is committed, revealed.
        is_committed: Whether the chain has its hash.
        is_final: Whether no reorganization can undo the commitment.
        is_revealed: Whether the chain has its CID.
        is_revoked: Whether the chain has its withdrawal.
        is_deferred: Whether that withdrawal came after the campaign's close, which still scores the submission.
        has_ended: Whether the campaign has ended.
        has_result: Whether the campaign has a result that can no longer be appealed.
        is_refused: Whether an attempt to commit it has failed for good. The chain does not know this.
        is_withdrawn: Whether its contributor has asked the submitter to take it back. Nor does the chain know this.
    """

    now: int
    deadline: int
    is_committed: bool = False
    is_final: bool = False
    is_revealed: bool = False
    is_revoked: bool = False
    is_deferred: bool = False
    has_ended: bool = False
    has_result: bool = False
    is_refused: bool = False
    is_withdrawn: bool = False


def progress(facts: Facts) -> SubmissionProgress:
    """Return the stage and the next step of a submission about which these `facts` are known."""
    stage = _stage(facts)
    if stage is Stage.REVOKED or (facts.is_withdrawn and (stage.is_lost or stage is Stage.QUEUED)):
        return SubmissionProgress(Stage.REVOKED, NextStep.ERASE)
    if facts.is_withdrawn and not facts.is_revoked:
        return SubmissionProgress(stage, NextStep.REVOKE)
    if stage is Stage.COMMITTED and not facts.is_final:
        # If a reorganization undid the commitment after the reveal, anybody could commit the revealed data first.
        return SubmissionProgress(stage, NextStep.AWAIT_FINALITY)
    return SubmissionProgress(stage, _USUAL_STEPS[stage])


def _stage(facts: Facts) -> Stage:
    is_late = facts.now >= facts.deadline
    if not facts.is_committed:
        return Stage.FAILED if is_late or facts.has_ended or facts.is_refused else Stage.QUEUED
    if facts.is_revoked and not facts.is_deferred:
        return Stage.REVOKED
    if not facts.is_revealed:
        return Stage.MISSED if is_late else Stage.COMMITTED
    if facts.has_result:
        return Stage.SCORED
    return Stage.UNSCORED if facts.has_ended else Stage.REVEALED


def read_facts(history: EventStore, campaign: int, commit: Committed | None) -> Facts:
    """Return what the events in `history` say of the submission to a campaign that has this `commit`, or none yet."""
    now = history.now  # first, so that the events include every reveal up to that time
    job = job_state(history, campaign)
    facts = Facts(now=now, deadline=job.work_end, has_ended=bool(job.ended_at))
    if commit is None:
        return facts
    withdrawals = history.find(Revoked, submission_id=commit.submission_id)
    return replace(
        facts,
        deadline=reveal_deadline(history, commit),
        is_committed=True,
        is_final=history.latest(Committed, final=True, submission_id=commit.submission_id) == commit,
        is_revealed=bool(history.find(Revealed, submission_id=commit.submission_id)),
        is_revoked=bool(withdrawals),
        is_deferred=bool(withdrawals) and all(each.deferred for each in withdrawals),
        has_result=final_result(history, campaign) is not None,
    )


def progress_of(history: EventStore, commit: Committed, *, is_withdrawn: bool = False) -> SubmissionProgress:
    """Return the `progress` of a committed submission, as of the last refresh of `history`."""
    return progress(replace(read_facts(history, commit.job_id, commit), is_withdrawn=is_withdrawn))
