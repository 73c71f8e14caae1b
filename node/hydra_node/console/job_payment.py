"""What a sponsor offers for a training job, and the on-chain terms that follow from it."""

from __future__ import annotations

import math
from dataclasses import dataclass
from typing import TYPE_CHECKING, Annotated, Any, NamedTuple

import typer

from hydra_node.chain.amounts import format_hydra
from hydra_node.chain.bindings.structs import TrainingTerms
from hydra_node.chain.rpc.clock import chain_time
from hydra_node.console.options import InvalidOptionError, positive_amount

if TYPE_CHECKING:
    from hydra_node.campaigns.terms import Offer
    from hydra_node.chain.contracts.client import ChainClient
    from hydra_node.jobs.planning.estimate import Estimate
    from hydra_node.training.config.spec import TrainingSpec

JOIN_SECONDS = 24 * 3600  # added to the default duration, for trainers to find the job
DEFAULT_POST_SECONDS = 60


def _option(name: str, text: str, **more: Any) -> Any:
    return typer.Option(name, help=text, rich_help_panel="Payment and audits", **more)


@dataclass(frozen=True, kw_only=True)
class PaymentOptions:
    """The payment options of `job create`. Amounts are texts such as "500 HYDRA".

    Attributes:
        reward: The total to escrow. What is not spent is refunded.
        rate: Pay per verified sample. Default: the reward, less the validator fee, divided by the samples.
        validator_fee: The validators' part of the reward. Default: 5%.
        min_stake: Stake per trainer, lost for cheating.
        audit_rate: Fraction of the work to audit. Default: enough to deter cheating.
        window: Seconds per phase of a vote. Default: by the job's size.
        duration: Time limit in seconds. Default: by the job's size.
        stall_seconds: Grace period for posting a round. Default: 60, or `window` if that is shorter.
    """

    reward: Annotated[str, _option("--reward", "Total reward to escrow.")] = "2000 HYDRA"
    rate: Annotated[str, _option("--rate", "Pay per verified sample. Default: from --reward.")] = ""
    validator_fee: Annotated[str, _option("--validator-fee", "The validators' part of --reward. Default: 5%.")] = ""
    min_stake: Annotated[str, _option("--min-stake", "Stake per trainer, lost for cheating.")] = "100 HYDRA"
    audit_rate: Annotated[float | None, _option("--audit-rate", "Fraction of work to audit.", min=0, max=1)] = None
    window: Annotated[int | None, _option("--window", "Seconds per phase of a vote. Default: by size.", min=1)] = None
    duration: Annotated[int | None, _option("--duration", "Time limit in seconds. Default: by size.", min=1)] = None
    stall_seconds: Annotated[
        int | None, _option("--stall-seconds", "Grace period for posting a round. Default: 60, or --window.", min=1)
    ] = None


class Quote(NamedTuple):
    """A spec with its final audit rate, its checked terms, what a trainer needs for it, and its cost in wei."""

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
        InsufficientDeterrenceError: Cheating would be profitable.
    """
    from hydra_node.campaigns.terms import Offer, check_training, default_fee, default_window
    from hydra_node.jobs.planning import estimate
    from hydra_node.training.config import deterrence

    reward = positive_amount(payment.reward)
    stake = positive_amount(payment.min_stake)
    fee = positive_amount(payment.validator_fee) if payment.validator_fee else default_fee(client, reward)
    rate = positive_amount(payment.rate) if payment.rate else estimate.sample_rate(spec, reward - fee)
    if not rate:
        raise InvalidOptionError(
            "the reward leaves no pay for trainers",
            expected=f"more than the validator fee of {format_hydra(fee, 'up')}",
            remedy="raise --reward",
        )
    spec = _with_audit_rate(spec, payment.audit_rate, rate, stake)
    stall_seconds = payment.stall_seconds or min(DEFAULT_POST_SECONDS, payment.window or DEFAULT_POST_SECONDS)
    terms = TrainingTerms(rate, stake, spec.steps, spec.segment_steps, stall_seconds, spec.min_trainers)

    limits = client.escrow.limits()
    needs = estimate.estimate(spec, samples_per_s, input_bytes, count_auditors(client) or 1)
    audit_seconds = estimate.audit_window(spec, samples_per_s, input_bytes)
    window = default_window(client, estimate.with_margin(audit_seconds, limits.max_window))
    training_seconds = needs.slow_link_seconds + round(spec.steps * spec.browser_wait)
    duration = JOIN_SECONDS + estimate.with_margin(training_seconds, limits.max_duration - JOIN_SECONDS)
    offer = Offer(reward, fee, payment.duration or duration, payment.window or window)

    samples = spec.steps * spec.global_batch
    check_training(client, offer, terms, samples)
    deterrence.check(rate, spec.global_batch, stake, spec.audit_rate)
    return Quote(spec, offer, terms, needs, samples * rate, client.escrow.opening_fee(reward))


def count_auditors(client: ChainClient) -> int:
    """Return the largest possible number of validators in a drawn committee."""
    weights = client.stakes.validators_at(chain_time(client.rpc)).weights
    return min(sum(weight > 0 for weight in weights), client.committees.tickets())


def _with_audit_rate(spec: TrainingSpec, chosen: float | None, rate: int, stake: int) -> TrainingSpec:
    from hydra_node.jobs.planning.links import LOCAL_AUDIT_RATE
    from hydra_node.training.config import deterrence
    from hydra_node.training.config.spec import make

    if chosen is None:
        needed = deterrence.required_rate(rate * spec.global_batch, stake)
        usual = LOCAL_AUDIT_RATE if spec.local else spec.audit_rate
        chosen = max(usual, math.ceil(100 * needed) / 100)
    return make(**spec.model_dump() | {"audit_rate": chosen})
