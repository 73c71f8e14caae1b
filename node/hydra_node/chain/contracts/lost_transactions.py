"""Send again the transactions that a host has lost by restoring an older backup.

Broadcasting the same bytes again would be wrong. The new chain gives the numbers of lost jobs and submissions to
others, so an old call could cancel another job, or commit data to a campaign that its contributor has never agreed to.
A call that names such a number is therefore repeated only if that job or submission is older than the backup.

Only what a person has decided is repeated here. Trainers and the node's duties decide their calls from the chain's
state, and so repeat them by themselves. A lost job or campaign is not opened again either, since it may have been
finished and exported in the meantime. Its sponsor is told, and repeating the command opens it.
"""

import logging
import math
import time

from hydra_node.chain.abi.reverts import RevertedError
from hydra_node.chain.bindings.events import Committed, JobOpened
from hydra_node.chain.events.store import EventStore
from hydra_node.chain.tx.outbox import OutboxEntry
from hydra_node.chain.tx.sender import Sender
from hydra_node.chain.tx.transactions import TransactionRejectedError

REMINDER_SECONDS = 24 * 3600
_OF_CREDITS = ("HydraToken.approve", "HydraToken.transfer", "StakeManager.stake", "StakeManager.requestWithdraw")
_OF_A_JOB = (
    *("Settlements.cancel", "SubmissionRegistry.commit"),
    *("SubmissionRegistry.invite", "SubmissionRegistry.revokeInvitation"),
)
_OF_A_SUBMISSION = ("SubmissionRegistry.revoke",)
_FIRST_ARGUMENT = slice(4, 36)

log = logging.getLogger(__name__)


def resend_lost(sender: Sender, history: EventStore) -> None:
    """Send again those of an account's transactions that the network's host has lost by restoring an older backup.

    Only the transactions that `is_safe_to_resend` allows are sent. The call blocks, and is safe to repeat after a
    crash. If nothing is lost, it takes one request.
    """
    sender.mark_lost()
    if not sender.outbox.lost():
        return
    with sender.resending() as resend:
        history.refresh()
        for entry in sender.outbox.lost():
            outcome = "not sent again"
            if is_safe_to_resend(entry, history):
                try:
                    resend(entry)
                    outcome = "sent again"
                except (RevertedError, TransactionRejectedError) as error:
                    outcome = f"not sent again ({error.what})"
            reason = f"the host has lost {entry.call.title} by restoring an older backup, and it was {outcome}"
            sender.outbox.settle_lost(entry.number, reason)
            log.info("%s", reason)


def is_safe_to_resend(entry: OutboxEntry, history: EventStore) -> bool:
    """Return whether a transaction that was lost when the host restored a backup can be sent again automatically.

    Only calls that a person has asked for qualify, such as a transfer, since background tasks repeat their own. If the
    call names a job or submission, that must be older than the backup. The number of a newer one may since have been
    given to somebody else's job or submission.
    """
    title = entry.call.title
    number = int.from_bytes(entry.call.data[_FIRST_ARGUMENT])
    subject: JobOpened | Committed | None
    if title in _OF_A_JOB:
        subject = history.latest(JobOpened, job_id=number)
    elif title in _OF_A_SUBMISSION:
        subject = history.latest(Committed, submission_id=number)
    else:
        return title in _OF_CREDITS
    later_rollbacks = [each for each in history.rollbacks if each.noticed_at > entry.created]
    # An event store that has seen none of the lost blocks, or was rebuilt since, cannot tell where the chains part.
    # Only a withdrawal is then repeated, since the contract lets it affect nothing but this account's own data.
    unknown = math.inf if title in _OF_A_SUBMISSION else -1
    last_shared_block = min((each.kept_block for each in later_rollbacks), default=unknown)
    return subject is not None and subject.block <= last_shared_block


def warn_of_restore(history: EventStore) -> None:
    """Log a warning if this machine has noticed in the last day that the network's host restored an older backup."""
    history.refresh()
    if any(time.time() - each.noticed_at < REMINDER_SECONDS for each in history.rollbacks):
        log.warning(
            "the host has restored an older backup. This computer sends its lost transfers and submissions again "
            "(see: hydra-node tx list). To open a lost job or campaign again, repeat its command"
        )
