"""What a member checks before it votes for a record.

With a roster, validators check every step again. A step that they refuse stalls the job and convicts nobody, so members
apply the same rules first.
"""

from enum import StrEnum

from hydra_node.allreduce.core.context import Context
from hydra_node.allreduce.core.log import Log
from hydra_node.allreduce.core.record import Record, StepRecord, View, ViewRecord, validly_signed


class Removal(StrEnum):
    """Why a view removes a member."""

    BANNED = "banned"
    DOWN = "gone"
    INVALID_PROPOSAL = "invalid proposal"
    LEFT = "left"


def is_faithful(context: Context, record: StepRecord, attempt: int) -> bool:
    """Return whether a step belongs to `attempt`, and says only what its contributors signed or what follows from it.

    This does not depend on the local state, so a proposer that fails it is certainly faulty.
    """
    is_reproposed = bool(record.result_digest)
    if record.attempt > attempt or is_reproposed != (record.attempt < attempt):
        return False
    if record.codec != context.options.codec:
        return False
    if not record.has_assigned_samples() and not context.policy.accepts_partial_batches():
        return False
    signers = validly_signed(record, context.keys.verify, allow_unknown_state=context.policy.accepts_unknown_state())
    return len(signers) == len(record.contributors) and record.is_clipped_correctly(context.options.clip_slack)


def state_differs(context: Context, record: StepRecord) -> bool:
    """Return whether a step is known to start from another state than this member's."""
    if not context.synced:
        return False
    is_unknown = not context.state_digest or not record.state_digest
    if is_unknown and context.policy.accepts_unknown_state():
        return False
    return record.state_digest != context.state_digest


def may_vote(context: Context, log: Log, record: Record) -> bool:
    """Return whether this member can vouch for a record now. It may be able to once it has applied the last step."""
    if isinstance(record, ViewRecord):
        return _may_vote_for_view(context, log.view, record)
    if not context.policy.may_vote_for_step(is_synced=context.synced, is_finished=context.finished(log)):
        return False
    return (
        context.may_start(record.step)
        and not state_differs(context, record)
        and context.can_apply(log, record.ranges, record.size)
    )


def _may_vote_for_view(context: Context, view: View, record: ViewRecord) -> bool:
    """Return whether a successor of `view` agrees with this member's options and ban list."""
    banned = [peer for peer, reason in record.removed.items() if reason == Removal.BANNED]
    return (
        all(context.is_banned(peer) for peer in banned)
        and not any(context.is_banned(peer) for peer in record.next.members)
        and len(record.next.members) <= context.options.max_members
        and record.next.epoch == view.epoch
        and record.next.incarnation(context.me) in {None, view.incarnation(context.me), context.incarnation}
    )
