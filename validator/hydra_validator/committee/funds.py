"""A validator's duties outside jobs: keep weights in line with stakes, and collect its fees."""

from collections.abc import Callable

from hydra_node.chain.amounts import format_hydra
from hydra_node.chain.bindings.events import BallotRevealed, JobEnded, PayoutSuspended, Slashed, Staked
from hydra_node.chain.contracts import actions
from hydra_node.chain.contracts.weights import validator_weights
from hydra_node.chain.enums import Role
from hydra_node.errors import HydraError
from hydra_validator.committee.judge import Services

RETRY_SECONDS, MAX_RETRY_SECONDS = 10, 3600


async def mature_stake(services: Services) -> None:
    """Give each deposit its weight as soon as it is old enough, until canceled."""
    watch, client = services.watch, services.watch.client

    def mature() -> int | None:
        matures_at = client.stakes.account_of(Role.VALIDATOR, client.address).matures_at
        if matures_at > watch.now:
            return matures_at
        if matures_at:
            client.stakes.mature(client.address)
            services.report("matured", "all of this validator's stake now counts", {})
        return None

    await _repeat(services, mature, lambda: len(watch.find(Staked, role=Role.VALIDATOR, operator=client.address)))


async def limit_weights(services: Services) -> None:
    """Take away the weight of stake that was slashed, until canceled."""
    watch, client = services.watch, services.watch.client

    def limit() -> None:
        for operator in {event.operator for event in watch.find(Slashed, role=Role.VALIDATOR)}:
            weight = validator_weights(client.history).get(operator, 0)
            if weight > client.stakes.stake_of(Role.VALIDATOR, operator):
                client.stakes.limit_weight(operator)

    await _repeat(services, limit, lambda: len(watch.find(Slashed, role=Role.VALIDATOR)))


async def collect_fees(services: Services) -> None:
    """Collect what the escrow owes whenever a job has ended, until canceled."""
    watch, client = services.watch, services.watch.client

    def collect() -> None:
        for vote_id in {event.vote_id for event in watch.find(PayoutSuspended)}:
            has_voted = watch.find(BallotRevealed, vote_id=vote_id, validator=client.address)
            while has_voted and client.settlements.unpaid(vote_id):
                client.settlements.continue_payout(vote_id)
        amount = actions.collect(client)
        if amount:
            services.report("collected", f"collected {format_hydra(amount)}", {"amount_wei": amount})

    await _repeat(services, collect, lambda: len(watch.find(JobEnded)))


async def _repeat(services: Services, duty: Callable[[], int | None], count_events: Callable[[], int]) -> None:
    """Run a blocking duty at the start, after each new event or failure, and at the chain time that it returns."""
    watch = services.watch
    seen, due_at, pause = None, None, RETRY_SECONDS
    while True:
        await watch.next_update()
        if seen == count_events() and (due_at is None or watch.now < due_at):
            continue
        seen = count_events()
        try:
            due_at = await watch.call(duty)
            pause = RETRY_SECONDS
        except HydraError as error:
            services.report("retrying", f"retrying in {pause} s after {error}", {})
            due_at = watch.now + pause
            pause = min(2 * pause, MAX_RETRY_SECONDS)
