"""What a sponsor offers for a training job, and the on-chain terms that follow from it."""

import math
from dataclasses import dataclass
from fractions import Fraction
from typing import Annotated, NamedTuple

import typer

from hydra_node.chain.bindings.structs import TrainingTerms
from hydra_node.chain.contracts.client import ChainClient
from hydra_node.chain.contracts.projection import validator_weights
from hydra_node.chain.finality import LOCAL_CHAINS
from hydra_node.cli.console.options import InvalidOptionError, positive_amount, require_tokens
from hydra_node.compute.spec import TrainingSpec, make
from hydra_node.protocol.campaigns.terms import Offer, check_training, default_fee, default_window, usual_stake
from hydra_node.protocol.jobs import deterrence, estimate
from hydra_node.protocol.jobs.estimate import Estimate
from hydra_node.roles.sponsor.links import LOCAL_AUDIT_RATE

DEVNET_REWARD = "2000"
JOIN_SECONDS = 24 * 3600  # added to the default duration, for trainers to find the job
MIN_FEE_MULTIPLE = 4  # of the deployment's minimum fee, as in TrainingRegistry
MAX_FEE_PERCENT = 20  # of the reward, as in JobEscrow


@dataclass(frozen=True, kw_only=True)
class PaymentOptions:
    """The payment options of `job create`. Amounts are texts such as "500" or "500 USDC".

    Attributes:
        reward: The total to escrow. What is not spent is refunded. Required, except on a devnet.
        rate: Pay per certified sample. Default: the reward, less the validator fee, divided by the samples.
        validator_fee: The validators' part of the reward. Default: 5%.
        min_stake: Stake per trainer, lost for cheating. Default: 100 tokens (testnet: 10), if that deters.
        audit_rate: Fraction of the steps that each validator replays. Default: enough to deter cheating.
        segment_steps: Steps that validators certify at once. Default: by time, size and stake.
        window: Seconds per phase of a vote. Default: by the job's size.
        duration: Time limit in seconds. Default: by the job's size.
        stall_seconds: Time without a step after which validators restart the swarm. Default: by the job's size.
    """

    reward: Annotated[str, typer.Option(help=f"Total to escrow. Default, on devnets only: {DEVNET_REWARD}.")] = ""
    rate: Annotated[str, typer.Option(help="Pay per certified sample. Default: from --reward.")] = ""
    validator_fee: Annotated[str, typer.Option(help="The validators' part of --reward. Default: 5%.")] = ""
    min_stake: Annotated[str, typer.Option(help="Stake per trainer. Default: enough to deter cheating.")] = ""
    audit_rate: Annotated[float | None, typer.Option(help="Fraction of steps to replay.", min=0, max=1)] = None
    segment_steps: Annotated[int | None, typer.Option(help="Steps certified at once.", min=1, max=1000)] = None
    window: Annotated[int | None, typer.Option(help="Seconds per phase of a vote. Default: by size.", min=1)] = None
    duration: Annotated[int | None, typer.Option(help="Time limit in seconds. Default: by size.", min=1)] = None
    stall_seconds: Annotated[int | None, typer.Option(help="Idle time until a restart.", min=1)] = None

    def reward_wei(self, client: ChainClient) -> int:
        """Return the reward in wei. Raises InvalidOptionError if it is missing where tokens may be worth something."""
        if not self.reward and client.deployment.chain_id not in LOCAL_CHAINS:
            raise InvalidOptionError(
                "the job has no reward", remedy=f"pass --reward with the amount of {client.currency.symbol} to escrow"
            )
        return positive_amount(self.reward or DEVNET_REWARD, client.currency)

    def require_funds(self, client: ChainClient) -> None:
        """Raise InvalidOptionError unless the wallet holds the reward and the opening fee."""
        reward = self.reward_wei(client)
        require_tokens(client, reward + client.escrow.opening_fee(reward))


class Quote(NamedTuple):
    """The final spec, its checked terms, what a trainer needs for it, and its cost in wei."""

    spec: TrainingSpec
    offer: Offer
    terms: TrainingTerms
    needs: Estimate
    trainer_pay: int
    opening_fee: int

    @property
    def cost(self) -> int:
        """What the sponsor spends if the job completes."""
        return self.trainer_pay + self.offer.validator_fee + self.opening_fee


def quote(
    client: ChainClient, payment: PaymentOptions, spec: TrainingSpec, samples_per_s: float, input_bytes: int
) -> Quote:
    """Fill in the terms that the sponsor left open, and check all of them against the deployment. Moves no funds.

    Args:
        client: The sponsor's chain client.
        payment: The sponsor's choices.
        spec: The planned job.
        samples_per_s: Throughput of one trainer.
        input_bytes: Size of the job's program and dataset.

    Raises:
        InvalidOptionError: An amount is invalid, or the reward leaves no pay for trainers.
        InvalidTermsError: The reward does not cover the job, or the deployment does not admit the terms.
        InvalidSpecError: The chosen segments are too long.
        InsufficientDeterrenceError: Cheating would be profitable.
    """
    currency = client.currency
    samples = spec.steps * spec.global_batch
    reward = payment.reward_wei(client)
    limits = client.escrow.limits()
    least_fee = MIN_FEE_MULTIPLE * limits.min_validator_fee
    usual_fee = max(default_fee(client, reward), least_fee)
    fee = positive_amount(payment.validator_fee, currency) if payment.validator_fee else usual_fee
    rate = positive_amount(payment.rate, currency) if payment.rate else estimate.sample_rate(spec, reward - fee)
    if not rate:
        raise InvalidOptionError(
            "the reward leaves no pay for trainers",
            expected=f"more than the validator fee of {currency.format(fee, 'up')}, "
            f"by at least {currency.format(1)} for each of the {samples:,} samples",
            remedy="raise --reward",
        )
    least_reward = least_fee * 100 // MAX_FEE_PERCENT
    if reward < least_reward:  # the contracts would blame the fee, although no fee fits
        raise InvalidOptionError(
            f"a reward of {currency.format(reward)} is too small for this deployment",
            expected=f"at least {currency.format(least_reward, 'up')}",
            remedy="raise --reward",
        )
    chain_id = client.deployment.chain_id
    stake = _stake(client, spec, payment, rate)
    segment_steps = payment.segment_steps or estimate.default_segment_steps(chain_id, spec, samples_per_s, rate, stake)
    audit_rate = _default_audit_rate(spec, rate, stake) if payment.audit_rate is None else payment.audit_rate
    spec = make(**spec.model_dump() | {"audit_rate": audit_rate, "segment_steps": min(segment_steps, spec.steps)})
    stall_seconds = payment.stall_seconds or estimate.default_stall_seconds(chain_id, spec, samples_per_s)
    terms = TrainingTerms(rate, stake, spec.steps, spec.segment_steps, stall_seconds, spec.min_trainers)

    needs = estimate.estimate(spec, samples_per_s, input_bytes, count_auditors(client) or 1)
    audit_seconds = estimate.audit_window(spec, samples_per_s, input_bytes)
    window = default_window(client, estimate.with_margin(audit_seconds, limits.max_window))
    training_seconds = needs.slow_link_seconds + round(spec.steps * spec.browser_wait)
    join_seconds = min(JOIN_SECONDS, limits.max_duration // 2)
    duration = join_seconds + estimate.with_margin(training_seconds, limits.max_duration - join_seconds)
    offer = Offer(reward, fee, payment.duration or duration, payment.window or window)

    check_training(client, offer, terms, samples)
    deterrence.check(spec, rate, stake, currency)
    return Quote(spec, offer, terms, needs, samples * rate, client.escrow.opening_fee(reward))


def count_auditors(client: ChainClient) -> int:
    """Return the largest possible number of validators in a drawn committee."""
    client.history.refresh()
    return min(len(validator_weights(client.history)), client.committees.tickets())


def _stake(client: ChainClient, spec: TrainingSpec, payment: PaymentOptions, rate: int) -> int:
    """Return the chosen stake, or else the usual one, raised if no audit rate or segment length makes it deter."""
    if payment.min_stake:
        return positive_amount(payment.min_stake, client.currency)
    audit_rate = 1.0 if payment.audit_rate is None else payment.audit_rate
    strictest = spec.model_copy(update={"audit_rate": audit_rate, "segment_steps": payment.segment_steps or 1})
    unit = client.currency.unit
    deterring = math.ceil(Fraction(deterrence.lowest_stake(strictest, rate), unit)) * unit
    return min(max(usual_stake(client), deterring), client.training.max_trainer_stake())


def _default_audit_rate(spec: TrainingSpec, rate: int, stake: int) -> float:
    usual = LOCAL_AUDIT_RATE if spec.local else spec.audit_rate
    return max(usual, deterrence.lowest_audit_rate(rate * spec.global_batch, stake))
