"""A validator's tokens: stake them, keep weights in line with stakes, and collect fees."""

import math

from hydra_node.chain.bindings.events import BallotRevealed, JobEnded, PayoutSuspended, Slashed, Staked, VoteOpened
from hydra_node.chain.contracts import actions
from hydra_node.chain.contracts.client import ChainClient
from hydra_node.chain.contracts.projection import validator_weights
from hydra_node.chain.enums import Role
from hydra_node.chain.rpc.clock import format_timestamp
from hydra_node.errors import HydraError
from hydra_validator.committee import resources
from hydra_validator.committee.judge import Services

RETRY_SECONDS = 10
MAX_RETRY_SECONDS = 3600


class CannotValidateError(HydraError):
    """The wallet has no validator stake, or too few tokens to stake."""


def top_up(services: Services, target: int) -> None:
    """Raise the validator's stake to `target` wei. Blocking; raises CannotValidateError or MachineTooSmallError."""
    client = services.watch.client
    key = actions.prepare_top_up(client, Role.VALIDATOR)
    present = client.stakes.stake_of(Role.VALIDATOR, client.address)
    total = max(present, target)
    missing = total - present
    if not total:
        raise CannotValidateError(
            f"{client.address} has no validator stake", remedy=f'pass --stake, such as "400 {client.currency.symbol}"'
        )
    try:
        resources.check_machine(client.escrow.limits(), services.host.store)
    except resources.MachineTooSmallError as error:
        if missing:
            raise
        services.report("machine_too_small", str(error), {})  # stopping would abandon accepted jobs

    text = f"total stake: {client.currency.format(total)}"
    if missing:
        tokens = client.token.balance_of(client.address)
        if tokens < missing:
            raise CannotValidateError(
                f"the wallet {client.address} holds {client.currency.format(tokens)}",
                expected=f"{client.currency.format(missing, 'up')} to stake",
                remedy="lower --stake or fund the wallet",
            )
        staked = actions.stake(client, Role.VALIDATOR, missing, key).event(Staked)
        maturity = client.stakes.maturity_seconds()
        if maturity:
            text += f"; the new stake counts from {format_timestamp(staked.timestamp + maturity)}"
    services.report("staked", text, {"stake_wei": total})


async def maintain_weights(services: Services) -> None:
    """Update weights at the start, after each deposit or slashing, and when a deposit matures, until canceled."""
    watch = services.watch
    seen = None
    due_at = math.inf
    pause = RETRY_SECONDS
    while True:
        await watch.next_update()
        deposits = watch.find(Staked, role=Role.VALIDATOR, operator=watch.client.address)
        changes = len(deposits) + len(watch.find(Slashed, role=Role.VALIDATOR))
        if changes == seen and watch.now < due_at:
            continue
        seen = changes
        try:
            due_at = await watch.call(_mature, services)
            await watch.call(_limit_weights, watch.client)
            pause = RETRY_SECONDS
        except HydraError as error:
            services.report("retrying", f"retrying in {pause} s after {error}", {})
            due_at = watch.now + pause
            pause = min(2 * pause, MAX_RETRY_SECONDS)


def _mature(services: Services) -> float:
    """Give this validator's deposit its weight if it is old enough, and return the chain time at which to try again."""
    client = services.watch.client
    matures_at = client.stakes.account_of(Role.VALIDATOR, client.address).matures_at
    if matures_at > services.watch.now:
        return matures_at
    if matures_at:
        client.stakes.mature(client.address)
        services.report("matured", "all of this validator's stake now counts", {})
    return math.inf


def _limit_weights(client: ChainClient) -> None:
    """Take away the weight of anybody's stake that was slashed."""
    weights = validator_weights(client.history)
    for operator in {event.operator for event in client.history.find(Slashed, role=Role.VALIDATOR)}:
        if weights.get(operator, 0) > client.stakes.stake_of(Role.VALIDATOR, operator):
            client.stakes.limit_weight(operator)


def collect_fees(client: ChainClient, job_id: int) -> int:
    """Finish crediting a job's voters, then collect all that the escrow owes, and return that in wei. Blocking."""
    # Earlier jobs leave it to the latest, or each restart would cost a request for every job in history.
    is_due = client.history.find(JobEnded, final=True)[-1].job_id == job_id
    for vote in client.history.find(VoteOpened, job_id=job_id):
        was_suspended = client.history.find(PayoutSuspended, vote_id=vote.vote_id)  # a jury may exceed one transaction
        has_voted = client.history.find(BallotRevealed, vote_id=vote.vote_id, validator=client.address)
        if was_suspended and has_voted:
            is_due = True
            while client.settlements.unpaid(vote.vote_id):
                client.settlements.continue_payout(vote.vote_id)
    return actions.collect(client) if is_due else 0
