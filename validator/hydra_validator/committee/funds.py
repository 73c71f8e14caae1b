"""A validator's transactions with its own tokens: staking them, keeping their weight valid, and collecting fees.

A validator's *weight* is the part of its stake that counts when committees are drawn and juries vote. New stake gains
weight only after it has *matured* for a while. Weight lasts for a *lease*, which the validator must renew, so that
validators that have gone offline drop out of the draws.
"""

import math

from hydra_node.chain.abi.reverts import RevertedError
from hydra_node.chain.bindings.events import (
    BallotRevealed,
    LeaseChanged,
    PayoutSuspended,
    Slashed,
    Staked,
    VoteOpened,
    WeightChanged,
)
from hydra_node.chain.contracts import actions
from hydra_node.chain.contracts.client import ChainClient
from hydra_node.chain.contracts.projection import validator_weights
from hydra_node.chain.enums import Role
from hydra_node.chain.rpc.clock import format_timestamp
from hydra_node.errors import HydraError
from hydra_node.events import Notice
from hydra_validator.committee import machine
from hydra_validator.committee.judge import Services
from hydra_validator.events import ValidatorTopic

RETRY_SECONDS = 10
MAX_RETRY_SECONDS = 3600
# If the latest block has changed a weight, an estimate overwrites the checkpoints that the transaction must append.
_WEIGHT_GAS = 700_000


def top_up(services: Services, target: int) -> None:
    """Stake as many further tokens as are needed for a total of `target` wei, and report the total. This blocks.

    Raises:
        HydraError: The validator would have no stake, or the wallet lacks the tokens.
        MachineTooSmallError: Tokens would have to be staked, but this machine is below the deployment's minimum.
    """
    client = services.watch.client
    # Before the stake is read: a deposit that was pending when the process died would otherwise be made twice.
    key = actions.prepare_top_up(client, Role.VALIDATOR)
    present = client.stakes.stake_of(Role.VALIDATOR, client.address)
    total = max(present, target)
    missing = total - present
    if not total:
        remedy = f'pass --stake, such as "400 {client.currency.symbol}"'
        raise HydraError(f"{client.address} has no validator stake", remedy=remedy)
    try:
        machine.check_machine(client.escrow.limits(), services.host.store)
    except machine.MachineTooSmallError as error:
        if missing:
            raise
        services.report(Notice(str(error), ValidatorTopic.MACHINE_TOO_SMALL))  # stopping would abandon accepted jobs

    text = f"total stake: {client.currency.format(total)}"
    if missing:
        tokens = client.token.balance_of(client.address)
        if tokens < missing:
            raise HydraError(
                f"the wallet {client.address} holds {client.currency.format(tokens)}",
                expected=f"{client.currency.format(missing, 'up')} to stake",
                remedy="lower --stake or fund the wallet",
            )
        staked = actions.stake(client, Role.VALIDATOR, missing, key).event(Staked)
        maturity = client.stakes.maturity_seconds()
        if maturity:
            text += f"; the new stake counts from {format_timestamp(staked.timestamp + maturity)}"
    services.report(Notice(text, ValidatorTopic.STAKED, details={"stake_wei": total}))


async def maintain_weights(services: Services) -> None:
    """Keep the validators' weights in committee draws up to date, until canceled.

    Contracts cannot act by themselves when a time has come. So this renews this validator's lease, and activates its
    new stake once that has matured. It also removes the weight of other validators whose leases have ended or whose
    stake was slashed.
    """
    watch = services.watch
    seen = None
    due_at = math.inf
    pause = RETRY_SECONDS
    while True:
        await watch.next_update()
        # A deposit renews the lease, so it counts too.
        changes = [watch.client.history.latest(kind) for kind in (LeaseChanged, WeightChanged, Slashed)]
        if changes == seen and watch.now < due_at:
            continue
        seen = changes
        try:
            due_at = min([await watch.call(duty, services) for duty in (_renew, _mature, _lapse_others)])
            await watch.call(_limit_weights, watch.client)
            pause = RETRY_SECONDS
        except HydraError as error:
            services.report(Notice(f"retrying in {pause} s after {error}", ValidatorTopic.RETRYING))
            due_at = watch.now + pause
            pause = min(2 * pause, MAX_RETRY_SECONDS)


def _renew(services: Services) -> float:
    """Renew this validator's lease once half of it has passed, and return the chain time at which to look again."""
    client = services.watch.client
    account = client.stakes.account_of(Role.VALIDATOR, client.address)
    renew_at = account.lease_end - client.stakes.lease_seconds() // 2  # after a warning, less than half is left
    if renew_at > services.watch.now:
        return renew_at
    if account.active >= client.stakes.min_validator_stake():
        has_lapsed = account.warned and client.address not in validator_weights(client.history)
        client.send(client.stakes.call("renew", gas=_WEIGHT_GAS))
        text = "had lapsed, and matures anew" if has_lapsed else "is renewed"
        services.report(Notice(f"this validator's weight {text}"))
    return math.inf


def _lapse_others(services: Services) -> float:
    """Warn or lapse the validators whose leases have ended, and return the chain time at which the next one is due."""
    watch = services.watch
    client = watch.client
    others = validator_weights(client.history).keys() - {client.address}
    leases = [client.history.latest(LeaseChanged, operator=operator) for operator in others]
    delay = watch.turn_seconds * sum(each < client.address for each in others)  # so that usually only one pays
    due_at = math.inf
    for lease in filter(None, leases):
        if watch.now < lease.lease_end + delay:
            due_at = min(due_at, lease.lease_end + delay)
            continue
        try:
            client.send(client.stakes.call("lapse", lease.operator, gas=_WEIGHT_GAS))
        except RevertedError as error:
            if error.error_name != "NothingToLapse":  # it has just renewed, or another validator was faster
                raise
    return due_at


def _mature(services: Services) -> float:
    """Give this validator's deposit its weight if it is old enough, and return the chain time at which to try again."""
    client = services.watch.client
    matures_at = client.stakes.account_of(Role.VALIDATOR, client.address).matures_at
    if matures_at > services.watch.now:
        return matures_at
    if matures_at:
        client.stakes.mature(client.address)
        services.report(Notice("all of this validator's stake now counts", ValidatorTopic.MATURED))
    return math.inf


def _limit_weights(client: ChainClient) -> None:
    """Take away the weight of anybody's stake that was slashed."""
    for operator, weight in validator_weights(client.history).items():
        was_slashed = client.history.latest(Slashed, role=Role.VALIDATOR, operator=operator)
        if was_slashed and weight > client.stakes.stake_of(Role.VALIDATOR, operator):
            client.stakes.limit_weight(operator)


def collect_fees(client: ChainClient, job_id: int) -> int:
    """Withdraw everything that the escrow owes this validator, from all jobs, and return the amount in wei.

    If this validator was a juror in the job `job_id`, and the jury was too large to be paid in one transaction, this
    first sends the remaining payments. It blocks.
    """
    for vote in client.history.find(VoteOpened, job_id=job_id):
        was_suspended = client.history.find(PayoutSuspended, vote_id=vote.vote_id)  # a jury may exceed one transaction
        has_voted = client.history.find(BallotRevealed, vote_id=vote.vote_id, validator=client.address)
        if was_suspended and has_voted:
            while client.settlements.unpaid(vote.vote_id):
                client.settlements.continue_payout(vote.vote_id)
    return actions.collect(client)
