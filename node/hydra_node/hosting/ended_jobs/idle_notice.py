"""Decide when a host cuts short the notice of a canceled training job, because all its work is certified.

The notice lasts a voting window, which can be hours, so that a slow committee can still certify the last steps.
Trainers stop at once, though, and a host's validator certifies each remaining step as soon as it has checked it. Once
its certificates have ceased, the rest of the notice would only delay the pay and the model.
"""

from itertools import pairwise

from hydra_node.chain.bindings.events import Certified, Restarted
from hydra_node.chain.contracts.lifecycle import job_state
from hydra_node.chain.events.store import EventStore
from hydra_node.hosting.treasury import NOTICE_SECONDS

MIN_QUIET_SECONDS = 60
RECENT_GAPS = 3
"""How many of the latest intervals between certificates show how long the next one may take."""


def is_idle(history: EventStore, number: int) -> bool:
    """Return whether the job `number` is canceled, gets no more certificates, and would end sooner with a short notice.

    All times are the chain's, whose clock stands still while the host's validator is down.
    """
    job = job_state(history, number)
    if job.ended_at or not job.canceled_at or job.work_end <= history.now + NOTICE_SECONDS:
        return False
    moves = (*history.find(Restarted, job_id=number), *history.find(Certified, job_id=number))
    times = sorted(each.timestamp for each in moves)
    slowest = max((later - earlier for earlier, later in pairwise(times[-RECENT_GAPS - 1 :])), default=0)
    return history.now - max([job.canceled_at, *times]) >= max(MIN_QUIET_SECONDS, 2 * slowest)
