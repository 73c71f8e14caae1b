"""How the leader turns the owners' reports into the record that it proposes.

Each owner sees only one shard of a contribution, so the leader compares their receipts to judge the whole.
"""

import math
from collections import Counter
from collections.abc import Iterable
from typing import TypeVar

from hydra_node.allreduce.core.context import Context
from hydra_node.allreduce.core.log import Log
from hydra_node.allreduce.core.messages import Plan, ShardReceipt
from hydra_node.allreduce.core.record import StepRecord, View, count_samples
from hydra_node.allreduce.reduction import Reduction
from hydra_node.allreduce.tensor import vectors

T = TypeVar("T")


def build_record(context: Context, current: Reduction, log: Log) -> StepRecord | None:
    """Choose the step's contributors, weights and clip factors; return None if the size or state is unknown.

    A contribution is included if it reached all its owners with the same digest, is finite, has the common size and
    was computed from the common state.
    """
    arrived, rejected = _arrived(current, log.view)
    if context.policy.trusts_state_of_peers():
        reported = (report.state_digest for report in current.reports.values() if report.state_digest)
        state = _most_common(reported, context.state_digest)
    elif context.synced:
        state = context.state_digest
    else:
        return None
    size = context.constraints.size if context.constraints is not None else 0
    reported_sizes = (held.size for report in current.reports.values() for held in report.received)
    size = size or _most_common(reported_sizes, log.size)
    if size == 0:
        return None
    for peer in list(arrived):
        reason = _objection(context, current.plan, arrived[peer], state, size)
        if reason:
            rejected[peer] = reason
            del arrived[peer]
    signed = list(arrived.values())
    samples = tuple(received.samples for received in signed)
    norms = tuple(received.norm for received in signed)
    return StepRecord(
        swarm=context.swarm,
        height=log.height,
        view=log.view.number,
        attempt=current.plan.attempt,
        step=log.step,
        members=log.view.members,
        incarnations=log.view.incarnations,
        ranges=dict(current.plan.ranges),
        size=size,
        codec=context.options.codec,
        contributors=tuple(arrived),
        samples=samples,
        norms=norms,
        clip_factors=vectors.clip_factors(norms, samples, context.options.clip_slack),
        contribution_digests=tuple(received.digest for received in signed),
        contribution_signatures=tuple(received.signature for received in signed),
        attachments=tuple(received.attachment for received in signed),
        rejected=rejected,
        owners=current.plan.owners,
        shares=current.plan.shares,
        state_digest=state,
        previous_digest=log.head,
    )


def _objection(context: Context, plan: Plan, receipt: ShardReceipt, state: bytes, size: int) -> str:
    """Return why voters would refuse a step from `state` with this contribution, or an empty string."""
    policy = context.policy
    is_excused = not receipt.state and policy.accepts_unknown_state()
    if receipt.state != state and not is_excused:
        return "computed from a different state"
    assigned = count_samples(plan.ranges.get(receipt.peer, ()))
    if receipt.samples != assigned and not policy.accepts_partial_batches():
        return "not the assigned number of samples"
    return "" if receipt.size == size else "vector size mismatch"


def _arrived(current: Reduction, view: View) -> tuple[dict[str, ShardReceipt], dict[str, str]]:
    """Return a signed receipt per fully delivered contribution in view order, and the rejection reasons."""
    tables = {owner: {held.peer: held for held in current.reports[owner].received} for owner in current.plan.owners}
    arrived: dict[str, ShardReceipt] = {}
    rejected: dict[str, str] = {}
    for peer in view.members:
        held = [table[peer] for table in tables.values() if peer in table]
        faults = [received.fault for received in held if received.fault]
        norm = math.sqrt(sum(received.squared_norm for received in held))
        signed = next(filter(current.is_signed, held), None)
        if faults:
            rejected[peer] = faults[0][:64]
        elif len({received.digest for received in held}) > 1:
            rejected[peer] = "equivocation: two different contributions"
        elif not math.isfinite(norm):
            rejected[peer] = "values are not finite"
        elif signed is None:
            continue  # voters would remove the leader for proposing what an owner has forged
        elif not norm / vectors.NORM_SLACK <= signed.norm < math.inf:
            rejected[peer] = "the norm is larger than declared"
        elif len(held) == len(tables):
            arrived[peer] = signed
    return arrived, rejected


def _most_common(values: Iterable[T], default: T) -> T:
    """Return the most frequent value, or `default` if it ties for first place or there are no values."""
    counts = Counter(values)
    return max((default, *counts), key=counts.__getitem__)
