"""Derive a training job's terms on chain from its plan and its reward: pay per sample, stake and deadlines."""

from datetime import timedelta
from typing import NamedTuple

from hydra_node.chain.amounts import Amount
from hydra_node.chain.bindings.structs import TrainingTerms
from hydra_node.chain.contracts.client import ChainClient
from hydra_node.chain.contracts.projection import validator_weights
from hydra_node.chain.finality import LOCAL_CHAINS
from hydra_node.compute.spec import TrainingSpec
from hydra_node.errors import InvalidOptionError
from hydra_node.events import Listener, Notice
from hydra_node.funds.account import positive_amount
from hydra_node.jobs.planning.plan import JobPlan
from hydra_node.jobs.request import JobRequest
from hydra_node.protocol.jobs import deterrence, estimate, pricing
from hydra_node.protocol.jobs.certification_timing import committee_timing, is_best_effort
from hydra_node.protocol.jobs.estimate import ResourceEstimate
from hydra_node.protocol.jobs.registration import closing_seconds
from hydra_node.protocol.terms import (
    BOND_DIVISOR,
    Offer,
    check_training,
    committee_collateral,
    default_window,
    spare_seconds,
    usual_stake,
    validator_stake,
)

DEVNET_REWARD = "2000"
JOIN_SECONDS = 24 * 3600  # added to the default duration, for trainers to find the job
MIN_FEE_MULTIPLE = 4  # of the deployment's minimum fee, as in TrainingRegistry


def parse_reward(client: ChainClient, reward: Amount) -> int:
    """Convert the reward that a sponsor has given for a job into wei. Only a devnet or a hosted network has a default.

    Raises:
        InvalidOptionError: The reward is zero, or is missing on a chain whose tokens may be worth something.
    """
    if reward == "" and client.deployment.chain_id not in LOCAL_CHAINS:
        raise InvalidOptionError(
            "the job has no reward", remedy=f"pass --reward with the amount of {client.currency.symbol} to escrow"
        )
    return positive_amount(DEVNET_REWARD if reward == "" else reward, client.currency)


class Quote(NamedTuple):
    """The terms and the cost of a planned training job, as `quote` works them out. Amounts are in wei.

    Attributes:
        offer: The reward, the validators' fee and the deadlines.
        terms: The steps, the pay per sample and the stake that a trainer needs.
        needs: The estimated time, traffic and disk space with the fewest trainers with which the job starts.
        seated_needs: The same estimate with as many trainers as the job admits.
        trainer_pay: What all trainers together earn if the job completes.
        opening_fee: What the contract charges for opening the job.
        overhead: What all validators are expected to compute, as a share of what all trainers do.
    """

    offer: Offer
    terms: TrainingTerms
    needs: ResourceEstimate
    seated_needs: ResourceEstimate
    trainer_pay: int
    opening_fee: int
    overhead: float

    @property
    def cost(self) -> int:
        """What the sponsor spends if the job completes, in wei, including the validators' and the opening fee."""
        return self.trainer_pay + self.offer.validator_fee + self.opening_fee


def quote(client: ChainClient, request: JobRequest, plan: JobPlan) -> Quote:
    """Work out a planned job's pay per sample, stake, fees and deadlines, filling in the defaults.

    All terms are checked against the network's limits. No funds are moved.

    Raises:
        InvalidOptionError: An amount is invalid, or the reward leaves no pay for trainers.
        InvalidTermsError: The reward does not cover the job, or the deployment does not admit the terms.
        HydraError: The stake would not deter cheating.
    """
    spec = plan.spec
    samples_per_s = plan.samples_per_s
    payment = request.payment
    reward = parse_reward(client, request.reward)
    currency = client.currency
    samples = spec.steps * spec.global_batch
    limits = client.escrow.limits()

    def chosen(amount: Amount) -> int:
        return positive_amount(amount, currency) if amount != "" else 0

    market = _market(client, reward)
    asked_fee = chosen(payment.validator_fee)
    terms, pay, fee, overhead = pricing.price(
        spec,
        plan.trainer_speed,
        market,
        reward,
        fee=asked_fee,
        rate=chosen(payment.rate),
        stake=chosen(payment.min_stake),
    )
    if not pay:
        raise InvalidOptionError(
            "the reward leaves no pay for trainers",
            expected=f"more than the validator fee of {currency.format(fee, 'up')}, "
            f"by at least {currency.format(1)} for each of the {samples:,} samples",
            remedy="raise --reward",
        )
    least_reward = market.least_fee * 100 // pricing.MAX_FEE_PERCENT
    if reward < least_reward:  # the contracts would blame the fee, although no fee fits
        raise InvalidOptionError(
            f"a reward of {currency.format(reward)} is too small for this deployment",
            expected=f"at least {currency.format(least_reward, 'up')}",
            remedy="raise --reward",
        )
    if pay + fee > reward and not asked_fee:
        raise InvalidOptionError(
            f"the reward of {currency.format(reward)} does not cover {samples} samples and their audits",
            expected=f"{currency.format(pricing.ample_reward(pay, market), 'up')}, of which any rest is refunded",
            remedy="increase the reward, or lower --rate",
        )

    # Estimate how long the training takes, with the fewest and with the most trainers.
    clock = committee_timing(market.chain_id)
    certifying = estimate.certification_seconds(spec, terms, clock)
    pacing = None if is_best_effort(spec, clock) else terms  # without terms, an estimate leaves out the audits

    def needs_of(each: TrainingSpec, mean_cost: float) -> ResourceEstimate:
        found = estimate.estimate(
            each, pacing, plan.trainer_speed, plan.input_bytes, market.validators, mean_cost=mean_cost
        )
        return found.no_faster_than(certifying)

    needs, seated_needs = (
        needs_of(each, plan.mean_cost(each.min_trainers)) for each in (spec, estimate.fully_seated(spec))
    )
    # The voting window must let a validator that is slower than this machine download the job and replay steps.
    # That holds for its CPU, whatever the trainers have, since a graphics card's result convicts nobody.
    audit_seconds = estimate.audit_window(spec, samples_per_s, plan.input_bytes)
    slow_validator = samples_per_s / estimate.TIME_MARGIN
    catch_up = estimate.catch_up_seconds(spec, terms, slow_validator, clock)
    worst_replay = estimate.replay_window(estimate.TIME_MARGIN * plan.worst_step_seconds)
    demanded = max(catch_up, worst_replay, estimate.shortest_window(spec, slow_validator, plan.input_bytes, clock))
    ample = max(estimate.with_margin(audit_seconds, limits.max_window), min(demanded, limits.max_window))
    window = payment.window or default_window(client, ample)
    # The duration covers the time for trainers to find the job, and the training on the slowest links.
    training_seconds = needs_of(spec, mean_cost=1).slow_link_seconds  # a trainer may have no room for a cache
    join_seconds = min(spare_seconds(client, JOIN_SECONDS), limits.max_duration // 2)
    training_limit = limits.max_duration - join_seconds
    if plan.is_hosted:  # where waiting costs nothing, and laptops go on once the cards have left
        training_seconds = max(training_seconds, min(round(plan.speedup * training_seconds), training_limit))
    working = join_seconds + estimate.with_margin(training_seconds, training_limit)
    # Trainers stop a window before the deadline, which must be at most half of the duration.
    with_closing = max(working, window) + window
    duration = max(working, min(with_closing, limits.max_duration))
    offer = Offer(reward, fee, payment.duration or duration, window)

    check_training(client, offer, terms, samples)
    deterrence.check_stake(spec, terms, currency)
    return Quote(offer, terms, needs, seated_needs, pay, client.escrow.opening_fee(reward), overhead)


def warn_of_terms(client: ChainClient, plan: JobPlan, price: Quote, report: Listener) -> None:
    """Warn the sponsor if validators may decline a job's stake or deadlines, or if it cannot finish in time.

    Opening such a job would waste the opening fee.
    """
    if count_auditors(client) and price.terms.stake > highest_accepted_stake(client):
        text = "validators may decline so high a stake, and the opening fee is then lost: lower --min-stake"
        report(Notice(text))
    clock = committee_timing(client.deployment.chain_id)
    catch_up = estimate.catch_up_seconds(plan.spec, price.terms, plan.samples_per_s, clock)
    worst_replay = estimate.replay_window(plan.worst_step_seconds)
    needed = max(
        estimate.shortest_window(plan.spec, plan.samples_per_s, plan.input_bytes, clock), catch_up, worst_replay
    )
    if price.offer.window < needed or price.offer.duration < 2 * catch_up:
        text = (
            f"validators as fast as this machine will decline a window below {needed:,} s or a duration below "
            f"{2 * catch_up:,} s{client.about_money(', and the opening fee is then lost')}: "
            "raise --window or --duration"
        )
        report(Notice(text))
    allowed = price.offer.duration - closing_seconds(price.offer.duration, price.offer.window)
    if allowed < price.needs.lan_seconds:
        text = f"trainers must stop after {timedelta(seconds=allowed)}, before the last step: raise --duration"
        report(Notice(text))


def count_auditors(client: ChainClient) -> int:
    """Return how many validators could check one job: all that have stake, but no more than a committee has votes."""
    client.history.refresh()
    return min(len(validator_weights(client.history)), client.committees.tickets())


def highest_accepted_stake(client: ChainClient) -> int:
    """Estimate the highest stake per trainer, in wei, that a job can demand before validators decline it.

    To accuse a trainer, a validator must deposit a part of that stake, and by default risks only a share of its own.
    """
    average = validator_stake(client) // (count_auditors(client) or 1)
    return int(BOND_DIVISOR * deterrence.MAX_BOND_SHARE * average)


def _market(client: ChainClient, reward: int) -> pricing.MarketLimits:
    validators = count_auditors(client) or 1
    # A member that cannot post an accusation's bond declines. Half of the average is left for the smaller ones.
    spare_stake = max(0, validator_stake(client) - committee_collateral(client, reward))
    bond = spare_stake // validators // 2
    return pricing.MarketLimits(
        chain_id=client.deployment.chain_id,
        validators=validators,
        unit=client.currency.unit,
        least_fee=MIN_FEE_MULTIPLE * client.escrow.limits().min_validator_fee,
        usual_stake=usual_stake(client),
        highest_stake=min(
            BOND_DIVISOR * bond, highest_accepted_stake(client) // 2, client.training.max_trainer_stake()
        ),
    )
