"""On-chain trainer registration: stake, bind the peer key to the wallet and join a job. All calls block."""

from hydra_node.chain.amounts import format_hydra
from hydra_node.chain.contracts import actions
from hydra_node.chain.contracts.client import ChainClient
from hydra_node.chain.contracts.phases import current_phase
from hydra_node.chain.enums import Role, State
from hydra_node.chain.rpc.clock import chain_time, format_timestamp
from hydra_node.errors import HydraError
from hydra_node.jobs.admission import sign_binding
from hydra_node.p2p.identity import Identity
from hydra_node.settlements import closing_time

SETTLE_SECONDS = 3600  # minimum time for the last audit and attestations


class RegistrationError(HydraError):
    """This wallet cannot train in this job."""


def stake_up_to(client: ChainClient, amount: int) -> int:
    """Top up the trainer stake to `amount` wei and return the amount added. Raises RegistrationError."""
    missing = amount - client.stakes.stake_of(Role.TRAINER, client.address)
    if missing <= 0:
        return 0
    balance = client.token.balance_of(client.address)
    if balance < missing:
        raise RegistrationError(
            f"the wallet {client.address} holds {format_hydra(balance)}",
            expected=f"{format_hydra(missing)} to stake",
            remedy="lower --stake or fund the wallet",
        )
    actions.stake(client, Role.TRAINER, missing)
    return missing


def bind_peer(client: ChainClient, identity: Identity) -> bool:
    """Bind the peer key to the wallet if necessary; return whether a transaction was sent."""
    if client.training.peer_of(client.address) == identity.public_key:
        return False
    registry = client.deployment.address("TrainingRegistry")
    signature = sign_binding(identity, client.deployment.chain_id, registry, client.address)
    client.training.bind_peer(identity.public_key, signature)
    return True


def require_open(client: ChainClient, job_id: int) -> None:
    """Raise RegistrationError unless the job is open or this wallet has already joined it."""
    is_open = client.escrow.job(job_id).state == State.COLLECTING
    if not is_open and not any(client.training.trainer_peer(job_id, client.address)):
        raise RegistrationError(
            f"job {job_id}: {current_phase(client, job_id)}",
            expected="a job that is open for trainers",
            remedy="see: hydra-node job list",
        )


def require_payable(client: ChainClient, job_id: int, samples: int) -> None:
    """Raise RegistrationError unless a job can pay for `samples` before its refund, or this wallet has joined it.

    The contract accepts any terms, so a sponsor could otherwise keep both the model and the reward.
    """
    if any(client.training.trainer_peer(job_id, client.address)):
        return
    require_open(client, job_id)
    job, terms = client.escrow.job(job_id), client.training.terms(job_id)
    if job.deposited < (pay := samples * terms.rate_per_sample):
        raise RegistrationError(
            f"job {job_id} is funded with {format_hydra(job.deposited)}",
            expected=f"{format_hydra(pay)} for its {samples:,} samples",
            remedy="join another job",
        )
    closes = closing_time(client.history.find("JobOpened", "JobEscrow", jobId=job_id)[0])
    if chain_time(client.rpc) >= closes or closes + 2 * terms.post_seconds + SETTLE_SECONDS > job.exit_time:
        raise RegistrationError(
            f"job {job_id} can be refunded at {format_timestamp(job.exit_time)}, too early to settle new work",
            remedy="join another job",
        )


def join(client: ChainClient, identity: Identity, job_id: int) -> bool:
    """Join the job if necessary; return whether a transaction was sent. Raises RegistrationError."""
    if client.training.is_banned(job_id, client.address):
        raise RegistrationError(f"the wallet {client.address} is banned from job {job_id}", remedy="join another job")
    joined_with = client.training.trainer_peer(job_id, client.address)
    if any(joined_with):
        if joined_with != identity.public_key:
            raise RegistrationError(
                f"the wallet {client.address} joined job {job_id} with another peer key",
                remedy="use the data directory it joined with",
            )
        return False
    require_open(client, job_id)
    require_stake(client, job_id)
    client.training.join(job_id)
    return True


def require_stake(client: ChainClient, job_id: int, planned: int = 0) -> None:
    """Raise RegistrationError if the job needs more than the wallet's stake and the `planned` total, in wei."""
    staked, minimum = client.stakes.stake_of(Role.TRAINER, client.address), client.training.terms(job_id).min_stake
    if (stake := max(planned, staked)) < minimum:
        raise RegistrationError(
            f"a trainer stake of {format_hydra(stake)} is too small",
            expected=f"at least {format_hydra(minimum)} for job {job_id}",
            remedy="run: " + client.command(f"stake '{format_hydra(minimum - staked)}' --role trainer"),
        )


def open_jobs(client: ChainClient, identity: Identity) -> list[int]:
    """Return the open jobs in the cached event history that have not banned this wallet.

    Jobs that this peer has in progress come first, because their quorum may depend on it; then newest first.
    """
    opened = client.history.find("TrainingOpened")
    newest_first = sorted(opened, key=lambda event: (event.block, event.log_index), reverse=True)
    open_ones = [
        job_id
        for job_id in (int(event.args["jobId"]) for event in newest_first)
        if client.escrow.job(job_id).state == State.COLLECTING and not client.training.is_banned(job_id, client.address)
    ]
    return sorted(open_ones, key=lambda job_id: not _is_in_progress(client, identity, job_id))


def _is_in_progress(client: ChainClient, identity: Identity, job_id: int) -> bool:
    """Return whether this peer has joined the job but not posted its last step."""
    if client.training.trainer_peer(job_id, client.address) != identity.public_key:
        return False
    last = client.training.terms(job_id).steps - 1
    return not client.history.find("RecordPosted", jobId=job_id, trainer=client.address, lastStep=last)
