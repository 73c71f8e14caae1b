"""Get back a wallet's stake and pay, and explain what the contracts still hold. `hydra-node leave` uses this."""

from collections.abc import Iterable
from enum import StrEnum, auto

from hydra_node.chain.bindings import events
from hydra_node.chain.bindings.structs import Account
from hydra_node.chain.contracts import lifecycle
from hydra_node.chain.contracts.client import ChainClient
from hydra_node.chain.contracts.projection import running_jobs
from hydra_node.chain.enums import Role
from hydra_node.chain.rpc.clock import chain_time, format_timestamp
from hydra_node.events import Locked
from hydra_node.funds import account
from hydra_node.protocol.jobs import registration
from hydra_node.session.session import Session


class JobRole(StrEnum):
    """A role in a running job or campaign, because of which a wallet may still gain or lose tokens there."""

    SPONSOR = auto()
    CONTRIBUTOR = auto()
    TRAINER = auto()  # also whoever has accused a step, with a trainer's stake as the bond
    VALIDATOR = auto()  # a member of the committee, or a juror
    CHALLENGER = auto()  # has paid for an appeal


def roles_in_running_jobs(client: ChainClient) -> list[tuple[int, JobRole]]:
    """Return a pair of job ID and role for each role that the wallet has in a job or campaign that has not ended."""
    history = client.history
    me = client.address
    history.refresh()
    allocated = {role: registration.allocations(history, me, role) for role in Role}
    roles = []
    for job, opened in running_jobs(history).items():
        commits = history.find(events.Committed, job_id=job)
        votes = history.find(events.VoteOpened, job_id=job)
        has_voted = any(history.find(events.BallotCommitted, vote_id=each.vote_id, validator=me) for each in votes)
        has_role = {
            JobRole.SPONSOR: opened.sponsor == me,
            JobRole.CONTRIBUTOR: any(me in (each.payer, each.contributor) for each in commits),
            JobRole.TRAINER: job in allocated[Role.TRAINER],
            JobRole.VALIDATOR: job in allocated[Role.VALIDATOR] or has_voted,
            JobRole.CHALLENGER: bool(history.find(events.Appealed, job_id=job, challenger=me)),
        }
        roles += [(job, role) for role in JobRole if has_role[role]]
    return roles


def is_worth_unbonding(stake: Account, now: int, unbond_seconds: int) -> bool:
    """Return whether to unstake an account's free stake now, although that delays stake that already waits.

    The contract keeps one date for all stake that waits to be withdrawn, and each request restarts it. So a small
    remainder would hold up a large amount that is almost due. This weighs both delays by their amounts.

    Args:
        stake: The account's stake in one role.
        now: The chain's time, in seconds.
        unbond_seconds: The length of the waiting time.
    """
    free = stake.active - stake.allocated
    if not stake.unbonding:
        return free > 0
    delay_of_unbonding = now + unbond_seconds - stake.ready_at
    delay_of_free = stake.ready_at - now
    return free * delay_of_free > stake.unbonding * delay_of_unbonding


def recover_funds(session: Session) -> list[Locked]:
    """Claim the wallet's pay, unstake and withdraw all that can be, and return what is still locked.

    The wallet also leaves the jobs in which it has not begun to train. Calling this again continues where it stopped.
    """
    client = session.signer
    for job in {job for job, _ in roles_in_running_jobs(client)}:
        lifecycle.advance(client, job)  # its validators may be gone
    client.history.refresh()
    for job in running_jobs(client.history):
        # To leave a job that has begun would free no stake, and could cost the pay for steps that await a certificate.
        if registration.has_applied(client, job):
            registration.leave_if_unused(client, job)

    unreadable = account.claim_available(session).unreadable
    for role in Role:
        _recover_stake(session, role)

    locked = [_describe_role(client, job, role) for job, role in roles_in_running_jobs(client)]
    locked += _unclaimed_pay(session, unreadable)
    for role in Role:
        locked += _describe_stake(client, role)
    return locked


def _recover_stake(session: Session, role: Role) -> None:
    client = session.signer
    stake = client.stakes.account_of(role, client.address)
    if stake.unbonding and stake.ready_at <= chain_time(client.rpc):
        account.withdraw(session, role)  # first, since another request would lock it again
        stake = client.stakes.account_of(role, client.address)
    if role is Role.VALIDATOR and stake.allocated:
        return  # a member of a committee needs free stake, as the bond with which it accuses a false step
    if is_worth_unbonding(stake, chain_time(client.rpc), client.stakes.unbond_seconds()):
        client.stakes.request_withdraw(role, stake.active - stake.allocated)


def _describe_role(client: ChainClient, job: int, job_role: JobRole) -> Locked:
    """Say what a running job holds of the wallet's funds because of one of its roles, and until when."""
    show = client.currency.format
    state = lifecycle.job_state(client.history, job)
    match job_role:
        case JobRole.SPONSOR:
            what = f"the unspent part of your {show(state.reward)}"
        case JobRole.CONTRIBUTOR:
            what = "the bond and the pay for your data"
        case JobRole.TRAINER:
            held = registration.allocations(client.history, client.address, Role.TRAINER).get(job, 0)
            what = f"{show(held)} of trainer stake, and any pay that is not final"
        case JobRole.VALIDATOR:
            held = registration.allocations(client.history, client.address, Role.VALIDATOR).get(job, 0)
            what = f"{show(held)} of validator stake, and your fee" if held else "your fee as a juror"
        case JobRole.CHALLENGER:
            what = "whatever your appeal wins"
    name = lifecycle.display_name(state.kind, job)
    phase = lifecycle.current_phase(client, job)
    text = f"{name} ({phase}) holds {what}, until {format_timestamp(state.expiry)} at the latest"
    if job_role is JobRole.SPONSOR and not state.canceled_at:
        text += f"; to end it sooner: {client.command(f'job cancel {job}')}"
    return Locked(text, state.expiry, job=job)


def _describe_stake(client: ChainClient, role: Role) -> list[Locked]:
    stake = client.stakes.account_of(role, client.address)
    show = client.currency.format
    name = role.name.lower()
    locked = []
    if stake.unbonding:
        text = f"{show(stake.unbonding)} of {name} stake is unbonding until {format_timestamp(stake.ready_at)}"
        locked.append(Locked(text, stake.ready_at))
    if stake.active:
        after = "once its jobs have ended" if stake.allocated else "after that"
        text = f"{show(stake.active)} of {name} stake can start to unbond {after}"
        locked.append(Locked(text, until_at=None))
    return locked


def _unclaimed_pay(session: Session, unreadable: Iterable[int]) -> list[Locked]:
    """Describe the jobs that may owe the wallet pay, among those whose list of rewards no peer provided."""
    client = session.signer
    history = client.history
    me = client.address
    locked = []
    for job in unreadable:
        has_trained = history.find(events.Allocated, job_id=job, role=Role.TRAINER, operator=me)
        has_contributed = history.find(events.Committed, job_id=job, contributor=me)
        if not (has_trained or has_contributed):
            continue
        settled = history.find(events.RoundSettled, job_id=job)[-1]
        claims = history.find(events.Claimed, job_id=job, account=me)
        if claims and claims[-1].position() > settled.position():
            continue
        text = f"{account.job_name(client, job)} may owe you pay, but no peer provided its list of rewards"
        kept_until = lifecycle.retained_until(history, job)
        if kept_until is not None and kept_until < chain_time(client.rpc):
            session.note(f"warning: {text}, which validators had to keep only until {format_timestamp(kept_until)}")
        else:
            locked.append(Locked(text, until_at=None, job=job))
    return locked
