"""Default values and checks for the reward, fee and deadlines with which a sponsor opens a job or a campaign.

The checks run before any funds move, so that a sponsor does not pay the opening fee for a job that cannot succeed.
Amounts are in wei, the smallest unit of the network's token.
"""

import math
from collections.abc import Callable
from dataclasses import dataclass

from hydra_node.chain.abi.reverts import RevertedError
from hydra_node.chain.bindings.structs import CampaignTerms, JobTerms, TrainingTerms
from hydra_node.chain.contracts.client import ChainClient
from hydra_node.chain.finality import HOSTED_CHAIN, finality_depth
from hydra_node.chain.rpc.clock import chain_time
from hydra_node.errors import HydraError

DEFAULT_FEE_PERCENT = 5
USUAL_STAKE_MULTIPLE = 100
BONDS_PER_STAKE = 50
MIN_DEFAULT_WINDOW = 300
HOSTED_SPARE_SECONDS = 7 * 24 * 3600
"""The extra time that a job or campaign on a hosted network gets by default.

It is a week, because the chain's clock runs on while nobody can reach the host.
"""
BOND_DIVISOR = 4  # an accusation's bond is the trainer stake divided by this, as in TrainingRegistry
STRANGER_FEE_DIVISOR = 4  # SubmissionRegistry admits a base fee of up to the reward divided by this
# The options that set the terms, by the names under which the contracts refuse them.
_OPTIONS = {
    "bond": "--bond",
    "duration": "--duration",
    "maxItems": "--max-items",
    "maxSubmissions": "--max-submissions",
    "maxTotalItems": "--items",
    "reward": "--reward",
    "stake": "--min-stake",
    "validatorFee": "--validator-fee",
    "window": "--window",
}


class InvalidTermsError(HydraError):
    """The reward, stake, size or deadlines that a sponsor chose would not let the job or campaign complete."""


@dataclass(frozen=True, slots=True)
class Offer:
    """The money and time that a sponsor offers, for either a campaign or a training job.

    Attributes:
        reward: The wei to escrow, including `validator_fee`. The opening fee is charged in addition.
        validator_fee: The wei for all validators together.
        duration: The seconds from the validators' acceptance of the job to the end of work.
        window: The voting window: the seconds that validators have to accept the job, and for each phase of a vote.
    """

    reward: int
    validator_fee: int
    duration: int
    window: int

    def job_terms(self, spec_hash: bytes, spec_cid: str) -> JobTerms:
        """Return the contracts' struct for this offer, given the SHA-256 and the CID of the job's spec or policy."""
        return JobTerms(spec_hash, spec_cid, self.reward, self.validator_fee, self.duration, self.window)


def default_fee(client: ChainClient, reward: int) -> int:
    """Return the default fee for a job's validators, in wei: 5% of `reward`, or the contracts' minimum if higher."""
    return max(reward * DEFAULT_FEE_PERCENT // 100, client.escrow.limits().min_validator_fee)


def usual_stake(client: ChainClient) -> int:
    """Return the stake that a trainer is normally expected to have, in wei.

    That is 100 tokens, or 100 times the contracts' minimum if the minimum is under one token, as on a testnet. It is
    never less than the minimum.
    """
    lowest = client.training.min_trainer_stake()
    return max(lowest, USUAL_STAKE_MULTIPLE * min(lowest, client.currency.unit))


def default_bond(client: ChainClient, *, invited_only: bool = False) -> int:
    """Return the default deposit that a contributor pays with each submission to a campaign, in wei.

    A campaign on a hosted network that is `invited_only` has none. The host would pay the deposits itself, and would
    then send a transaction for each of thousands of submissions to get them back.
    """
    if invited_only and client.deployment.chain_id == HOSTED_CHAIN:
        return 0
    return min(usual_stake(client) // BONDS_PER_STAKE, client.submissions.max_bond())


def default_window(client: ChainClient, needed: float) -> int:
    """Return the default voting window in seconds, for a job whose validators need `needed` seconds for each phase.

    The voting window is the time allowed for accepting a job and for each phase of a vote. The result allows for the
    chain's finality, and is never less than `needed`, even if that exceeds the contracts' maximum.
    """
    limits = client.escrow.limits()
    # Validators act on a job only once its block is final, which on some chains takes longer than a small job's phase.
    ample = min(max(needed, MIN_DEFAULT_WINDOW) + finality_seconds(client), limits.max_window)
    return math.ceil(max(needed, ample, limits.min_window))


def spare_seconds(client: ChainClient, usual: int) -> int:
    """Return the default time that participants get to find a job or campaign: `usual`, or a week if it is hosted."""
    return HOSTED_SPARE_SECONDS if client.deployment.chain_id == HOSTED_CHAIN else usual


def finality_seconds(client: ChainClient) -> int:
    """Return about how many seconds a block of this chain takes to become final, from recent blocks. Blocking."""
    latest, latest_at = client.rpc.number_and_timestamp()
    _, final_at = client.rpc.number_and_timestamp(max(1, latest - finality_depth(client.deployment.chain_id)))
    return latest_at - final_at


def validator_stake(client: ChainClient) -> int:
    """Return the total stake of all validators, in wei, counting only stake that is old enough to vote. Blocking."""
    return client.stakes.total_weight_at(chain_time(client.rpc) - 1)


def committee_collateral(client: ChainClient, reward: int) -> int:
    """Return the wei of stake that the validators of a job must lock in total, given the job's `reward`. Blocking."""
    committees = client.committees
    # A quorum alone must lock the required share of the reward, so the whole committee locks proportionally more.
    return reward * committees.collateral_percent() * committees.tickets() // (100 * committees.quorum())


def check_campaign(client: ChainClient, offer: Offer, terms: CampaignTerms) -> None:
    """Check that the contracts would accept a campaign's terms, and that validators have the stake to back it.

    Raises:
        InvalidTermsError: A term is out of range, or the validators' stake is too small for the reward.
    """
    limits = client.escrow.limits()
    if not limits.min_window <= offer.duration <= limits.max_duration:
        raise InvalidTermsError(
            f"a campaign cannot be open for {offer.duration} s on this deployment",
            expected=f"{limits.min_window} to {limits.max_duration} s",
            remedy="change --commit-seconds",
        )
    _check(client, offer, lambda job: client.submissions.check_terms(job, terms))


def check_training(client: ChainClient, offer: Offer, terms: TrainingTerms, samples: int) -> None:
    """Check that a training job's reward covers its work, and that the contracts and validators can accept the job.

    Args:
        client: A connection to the chain. No transaction is sent.
        offer: The reward, fee and deadlines.
        terms: The pay for each sample, the trainers' stake and their number.
        samples: The number of samples in all steps of the job together.

    Raises:
        InvalidTermsError: The reward is too small, a term is out of range, or the validators' stake is too small.
    """
    currency = client.currency
    needed = samples * terms.rate_per_sample + offer.validator_fee
    if offer.reward < needed:
        raise InvalidTermsError(
            f"the reward of {currency.format(offer.reward)} does not cover {samples} samples",
            expected=f"at least {currency.format(needed, 'up')}, "
            f"{currency.format(offer.validator_fee)} of it for audits",
            remedy="increase the reward, or lower --rate",
        )
    _check(client, offer, lambda job: client.training.check_terms(job, terms), bond=terms.stake // BOND_DIVISOR)


def _check(client: ChainClient, offer: Offer, check_bounds: Callable[[JobTerms], None], bond: int = 0) -> None:
    """Run the contract's check of the terms, and check that validators can back the reward and still post `bond`."""
    try:
        # The spec is not published yet. Its hash and CID do not affect the bounds, so placeholders stand in.
        check_bounds(offer.job_terms(bytes(32), "pending"))
    except RevertedError as error:
        option = _OPTIONS.get(error.error_args.get("name", ""))
        raise InvalidTermsError(error.reason, remedy=f"change {option}" if option else "") from error
    collateral = committee_collateral(client, offer.reward)
    needed = collateral + bond
    staked = validator_stake(client)
    if not staked and client.stakes.maturity_seconds():
        raise InvalidTermsError(
            "no validator's stake has matured, so the first to arrive could take the reward",
            remedy="wait until the stake of validators that you trust counts",
        )
    currency = client.currency
    if 0 < staked <= bond:
        raise InvalidTermsError(
            f"the validators' stake of {currency.format(staked)} cannot back any reward, "
            f"because they keep {currency.format(bond, 'up')} for accusing a trainer",
            expected=f"at least {currency.format(needed, 'up')} of stake",
            remedy="lower --min-stake, or wait for more stake",
        )
    if 0 < staked < needed:
        affordable = offer.reward * (staked - bond) // collateral
        raise InvalidTermsError(
            f"the validators' stake of {currency.format(staked)} "
            f"cannot back a reward of {currency.format(offer.reward)}",
            expected=f"at least {currency.format(needed, 'up')} of stake",
            remedy=f"lower the reward to {currency.format(affordable)}, or wait for more stake",
        )
