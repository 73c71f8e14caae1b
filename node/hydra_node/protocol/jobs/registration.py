"""On-chain trainer registration: stake, bind the peer key to the wallet and join a job. All calls block."""

from hydra_node.allreduce.options import MAX_FIRST_VIEW
from hydra_node.chain.bindings import events
from hydra_node.chain.bindings.structs import Job
from hydra_node.chain.contracts import actions
from hydra_node.chain.contracts.client import ChainClient
from hydra_node.chain.contracts.lifecycle import job_state
from hydra_node.chain.contracts.phases import current_phase
from hydra_node.chain.enums import Role, State
from hydra_node.chain.rpc.clock import chain_time
from hydra_node.errors import HydraError
from hydra_node.p2p.identity import Identity
from hydra_node.protocol.jobs.admission import sign_binding
from hydra_node.protocol.jobs.head import head_of

CERTIFY_MARGIN_SECONDS = 60
MAX_UNATTENDED_DAYS = 14  # for which a job that a trainer chose by itself may hold its stake


class RegistrationError(HydraError):
    """This wallet cannot train in this job."""


def unallocated_stake(client: ChainClient) -> int:
    """Return the trainer stake that backs no job, in wei."""
    account = client.stakes.account_of(Role.TRAINER, client.address)
    return account.active - account.allocated


def stake_up_to(client: ChainClient, amount: int) -> int:
    """Top up the unallocated trainer stake to `amount` wei and return the amount added. Raises RegistrationError."""
    key = actions.prepare_top_up(client, Role.TRAINER)
    missing = amount - unallocated_stake(client)
    if missing <= 0:
        return 0
    balance = client.token.balance_of(client.address)
    if balance < missing:
        raise RegistrationError(
            f"the wallet {client.address} holds {client.currency.format(balance)}",
            expected=f"{client.currency.format(missing, 'up')} to stake",
            remedy="lower --stake or fund the wallet",
        )
    actions.stake(client, Role.TRAINER, missing, key)
    return missing


def bind_peer(client: ChainClient, identity: Identity) -> bool:
    """Bind the peer key to the wallet if necessary; return whether a transaction was sent."""
    if client.training.peer_of(client.address) == identity.public_key:
        return False
    registry = client.deployment.address("TrainingRegistry")
    signature = sign_binding(identity, client.deployment.chain_id, registry, client.address)
    client.training.bind_peer(identity.public_key, signature)
    return True


def has_joined(client: ChainClient, job_id: int) -> bool:
    """Return whether this wallet has joined a job."""
    return any(client.training.trainer(job_id, client.address).peer_key)


def seconds_left(job: Job, now: int) -> int:
    """Return how long training may continue, leaving time for a certificate before the end of work."""
    margin = min(job.duration // 10, CERTIFY_MARGIN_SECONDS + job.window // 10)
    return 0 if job.ended_at or job.cancelled_at else max(0, job.work_end - margin - now)


def require_open(client: ChainClient, job_id: int) -> None:
    """Raise RegistrationError unless the job is open or forming its committee, or this wallet has joined it."""
    if not seconds_left(client.escrow.job(job_id), chain_time(client.rpc)) and not has_joined(client, job_id):
        raise RegistrationError(
            f"job {job_id}: {current_phase(client, job_id)}",
            expected="a job that is open for trainers",
            remedy="see: hydra-node job list",
        )


def require_feasible(client: ChainClient, job_id: int, samples: int) -> None:
    """Raise RegistrationError unless a job is open, can pay for `samples` and can form its first view."""
    require_open(client, job_id)
    job, terms = client.escrow.job(job_id), client.training.terms(job_id)
    if (funds := job.reward - job.validator_fee) < (pay := samples * terms.rate_per_sample):
        raise RegistrationError(
            f"job {job_id} has {client.currency.format(funds)} for trainers",
            expected=f"{client.currency.format(pay, 'up')} for its {samples:,} samples",
            remedy="join another job",
        )
    if terms.min_trainers > MAX_FIRST_VIEW:
        raise RegistrationError(
            f"job {job_id} needs {terms.min_trainers} trainers",
            expected=f"at most {MAX_FIRST_VIEW}",
            remedy="join another job",
        )


def require_worthwhile(client: ChainClient, job_id: int, batch: int, samples_per_s: float, min_pay: int) -> None:
    """Raise RegistrationError unless this machine earns `min_pay` wei per hour and has time for a segment.

    Stake stays allocated until a job ends, even if the job stalls. A long one therefore needs the operator's choice.
    """
    terms, remedy = client.training.terms(job_id), f"to join it anyway, pass --job {job_id}"
    if (pay := int(3600 * samples_per_s * terms.rate_per_sample)) < min_pay:
        raise RegistrationError(
            f"it pays this machine {client.currency.format(pay)} per hour",
            expected=f"at least {client.currency.format(min_pay, 'up')} (--min-pay)",
            remedy=remedy,
        )
    needed = min(terms.steps, terms.segment_steps) * batch / terms.min_trainers / samples_per_s
    if (left := seconds_left(client.escrow.job(job_id), chain_time(client.rpc))) < needed:
        raise RegistrationError(f"it ends in {left} s", expected=f"{needed:.0f} s for a segment", remedy=remedy)
    if left > MAX_UNATTENDED_DAYS * 86_400:
        raise RegistrationError(
            f"it may hold the stake for {left // 86_400} days", expected=f"at most {MAX_UNATTENDED_DAYS}", remedy=remedy
        )


def join(client: ChainClient, identity: Identity, job_id: int) -> bool:
    """Join the job if necessary; return whether a transaction was sent. Raises RegistrationError."""
    entry = client.training.trainer(job_id, client.address)
    if entry.banned:
        raise RegistrationError(f"the wallet {client.address} is banned from job {job_id}", remedy="join another job")
    if any(entry.peer_key):
        if entry.peer_key != identity.public_key:
            raise RegistrationError(
                f"the wallet {client.address} joined job {job_id} with another peer key",
                remedy="use the data directory it joined with",
            )
        return False
    require_open(client, job_id)
    require_stake(client, job_id)
    client.training.join(job_id)
    return True


def leave_if_unused(client: ChainClient, job_id: int) -> bool:
    """Leave a job in which work has not begun, which releases the stake; return whether it did."""
    if not client.training.trainer(job_id, client.address).allocation or client.escrow.job(job_id).has_work:
        return False
    client.training.leave(job_id)
    return True


def leave(client: ChainClient, job_id: int) -> None:
    """Leave a job for good, unless this wallet has. Once work has begun, its stake is released only at the end."""
    entry = client.training.trainer(job_id, client.address)
    if entry.allocation and not entry.left_at:
        client.training.leave(job_id)


def release_ended(client: ChainClient) -> None:
    """Recover this wallet's stake from jobs that have ended, and its judged accusations' bonds."""
    history, me = client.history, client.address
    for job_id in {event.job_id for event in history.find(events.TrainerJoined, trainer=me)}:
        if job_state(history, job_id).ended_at and client.training.is_releasable(job_id, me):
            client.training.release(job_id, me)
    release_bonds(client)


def release_bonds(client: ChainClient) -> None:
    """Recover the bonds of this wallet's accusations that a final round has not dismissed."""
    for accused in client.history.find(events.Accused, accuser=client.address):
        if client.training.is_bond_releasable(accused.job_id, accused.number):
            client.training.release_bond(accused.job_id, accused.number)


def require_stake(client: ChainClient, job_id: int, planned: int = 0) -> None:
    """Raise RegistrationError if the job needs more than the unallocated stake and the `planned` amount, in wei."""
    staked, minimum = unallocated_stake(client), client.training.terms(job_id).stake
    if (stake := max(planned, staked)) < minimum:
        raise RegistrationError(
            f"an unallocated trainer stake of {client.currency.format(stake)} is too small",
            expected=f"at least {client.currency.format(minimum, 'up')} for job {job_id}",
            remedy="run: " + client.command(f"stake '{client.currency.format(minimum - staked, 'up')}' --role trainer"),
        )


def open_jobs(client: ChainClient, identity: Identity) -> list[int]:
    """Return the active jobs in the cached event history that have not banned this wallet.

    Jobs that this peer has in progress come first, because their quorum may depend on it; then newest first.
    """
    open_ones = [
        job_id
        for job_id in (event.job_id for event in reversed(client.history.find(events.TrainingOpened)))
        if job_state(client.history, job_id).state == State.ACTIVE
        and not client.training.trainer(job_id, client.address).banned
    ]
    return sorted(open_ones, key=lambda job_id: not _is_in_progress(client, identity, job_id))


def needs_trainers(client: ChainClient, job_id: int) -> bool:
    """Return whether this wallet has joined a job, or the job has started and has uncertified steps."""
    if not job_state(client.history, job_id).started_at:
        return False
    return has_joined(client, job_id) or _has_steps_left(client, job_id)


def _is_in_progress(client: ChainClient, identity: Identity, job_id: int) -> bool:
    has_joined_here = client.training.trainer(job_id, client.address).peer_key == identity.public_key
    return has_joined_here and _has_steps_left(client, job_id)


def _has_steps_left(client: ChainClient, job_id: int) -> bool:
    return head_of(client.history, job_id).step < client.training.terms(job_id).steps
