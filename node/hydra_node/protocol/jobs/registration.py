"""On-chain trainer registration: stake, bind the peer key to the wallet and join a job. All calls block."""

from hydra_node.chain.bindings import events
from hydra_node.chain.bindings.structs import Job
from hydra_node.chain.contracts import actions
from hydra_node.chain.contracts.client import ChainClient
from hydra_node.chain.contracts.lifecycle import current_phase, job_state
from hydra_node.chain.enums import Role
from hydra_node.chain.rpc.clock import chain_time
from hydra_node.errors import HydraError
from hydra_node.p2p.identity import Identity
from hydra_node.protocol.jobs.admission import sign_binding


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


def bind_peer(client: ChainClient, identity: Identity) -> None:
    """Bind the peer key to the wallet, unless it is bound."""
    if client.training.peer_of(client.address) != identity.public_key:
        signature = sign_binding(identity, client.deployment.chain_id, client.training.address, client.address)
        client.training.bind_peer(identity.public_key, signature)


def has_joined(client: ChainClient, job_id: int) -> bool:
    """Return whether this wallet has joined a job."""
    return any(client.training.trainer(job_id, client.address).peer_key)


def closing_seconds(duration: int, window: int) -> int:
    """Return how long before a job's deadline trainers stop, so that the committee can certify their last steps.

    The notice after a cancellation is longer. Validators decline a job in which this time does not suffice.
    """
    return min(window, duration // 2)


def seconds_left(job: Job, now: int) -> int:
    """Return how long training may continue, leaving time for a certificate before the end of work."""
    margin = closing_seconds(job.duration, job.window)
    return 0 if job.ended_at or job.cancelled_at else max(0, job.work_end - margin - now)


def require_open(client: ChainClient, job_id: int) -> None:
    """Raise RegistrationError unless the job is open or forming its committee, or this wallet has joined it."""
    if not seconds_left(client.escrow.job(job_id), chain_time(client.rpc)) and not has_joined(client, job_id):
        raise RegistrationError(
            f"job {job_id}: {current_phase(client, job_id)}",
            expected="a job that is open for trainers",
            remedy="see: hydra-node job list",
        )


def join(client: ChainClient, identity: Identity, job_id: int) -> None:
    """Bind the peer and allocate stake to the job, unless this wallet has joined it. Raises RegistrationError."""
    entry = client.training.trainer(job_id, client.address)
    if entry.banned:
        raise RegistrationError(f"the wallet {client.address} is banned from job {job_id}", remedy="join another job")
    if not any(entry.peer_key):
        require_open(client, job_id)
        require_stake(client, job_id)
        bind_peer(client, identity)
        client.training.join(job_id)
    elif entry.peer_key != identity.public_key:
        raise RegistrationError(
            f"the wallet {client.address} joined job {job_id} with another peer key",
            remedy="use the data directory it joined with",
        )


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
    for job_id in {event.job_id for event in client.history.find(events.TrainerJoined, trainer=client.address)}:
        if job_state(client.history, job_id).ended_at and client.training.is_releasable(job_id, client.address):
            client.training.release(job_id, client.address)
    release_bonds(client)


def release_bonds(client: ChainClient) -> None:
    """Recover the bonds of this wallet's accusations that a final round has not dismissed."""
    for accused in client.history.find(events.Accused, accuser=client.address):
        if client.training.is_bond_releasable(accused.job_id, accused.number):
            client.training.release_bond(accused.job_id, accused.number)


def require_stake(client: ChainClient, job_id: int, planned: int = 0) -> None:
    """Raise RegistrationError if the job needs more than the unallocated stake and the `planned` amount, in wei."""
    staked = unallocated_stake(client)
    minimum = client.training.terms(job_id).stake
    stake = max(planned, staked)
    if stake < minimum:
        raise RegistrationError(
            f"an unallocated trainer stake of {client.currency.format(stake)} is too small",
            expected=f"at least {client.currency.format(minimum, 'up')} for job {job_id}",
            remedy="run: " + client.command(f"stake '{client.currency.format(minimum - staked, 'up')}' --role trainer"),
        )
