"""A sponsor's terms, their defaults, and the checks that run before any funds move."""

from __future__ import annotations

import math
from collections.abc import Callable
from dataclasses import dataclass

from hydra_node.chain.abi.reverts import RevertedError
from hydra_node.chain.amounts import format_hydra
from hydra_node.chain.bindings.structs import CampaignTerms, JobTerms, TrainingTerms
from hydra_node.chain.contracts.client import ChainClient
from hydra_node.chain.rpc.clock import chain_time
from hydra_node.errors import HydraError

DEFAULT_FEE_PERCENT = 5
MIN_DEFAULT_WINDOW = 600
BOND_DIVISOR = 4  # an accusation's bond is the trainer stake divided by this, as in TrainingRegistry


class InvalidTermsError(HydraError):
    """A campaign or job could not complete under these terms."""


@dataclass(frozen=True, slots=True)
class Offer:
    """The terms that campaigns and training jobs share.

    Attributes:
        reward: Wei to escrow, including `validator_fee`. The opening fee is charged in addition.
        validator_fee: Wei for all validators together.
        duration: Seconds from the committee's acceptance to the end of work.
        window: Seconds for the acceptance, and for each phase of a vote.
    """

    reward: int
    validator_fee: int
    duration: int
    window: int

    def job_terms(self, spec_hash: bytes, spec_cid: str) -> JobTerms:
        """Return the on-chain terms for a specification."""
        return JobTerms(spec_hash, spec_cid, self.reward, self.validator_fee, self.duration, self.window)


def default_fee(client: ChainClient, reward: int) -> int:
    """Return the default validator fee for a reward, in wei."""
    return max(reward * DEFAULT_FEE_PERCENT // 100, client.escrow.limits().min_validator_fee)


def default_window(client: ChainClient, needed: float) -> int:
    """Return the default window for a job whose phases need this many seconds."""
    return max(math.ceil(needed), MIN_DEFAULT_WINDOW, client.escrow.limits().min_window)


def validator_stake(client: ChainClient) -> int:
    """Return the matured stake of all validators, in wei."""
    return client.stakes.total_weight_at(chain_time(client.rpc) - 1)


def check_campaign(client: ChainClient, offer: Offer, terms: CampaignTerms) -> None:
    """Raise InvalidTermsError or InvalidArgumentError if the terms are invalid."""
    _check(client, offer, lambda job: client.submissions.check_terms(job, terms))


def check_training(client: ChainClient, offer: Offer, terms: TrainingTerms, samples: int) -> None:
    """Raise InvalidTermsError or InvalidArgumentError if the terms are invalid for a job of `samples` in total."""
    if offer.reward < (needed := samples * terms.rate_per_sample + offer.validator_fee):
        raise InvalidTermsError(
            f"the reward of {format_hydra(offer.reward)} does not cover {samples} samples",
            expected=f"at least {format_hydra(needed, 'up')}, {format_hydra(offer.validator_fee)} of it for audits",
            remedy="increase the reward, or lower --rate",
        )
    _check(client, offer, lambda job: client.training.check_terms(job, terms), bond=terms.stake // BOND_DIVISOR)


def _check(client: ChainClient, offer: Offer, check_bounds: Callable[[JobTerms], None], bond: int = 0) -> None:
    """Check the bounds, and that the validators can back the reward and still have a `bond` left."""
    try:
        check_bounds(offer.job_terms(bytes(32), "pending"))
    except RevertedError as error:
        raise InvalidTermsError(f"this deployment does not admit the terms: {error.reason}") from error
    committees = client.committees
    collateral = offer.reward * committees.collateral_percent() * committees.tickets() // (100 * committees.quorum())
    needed = collateral + bond
    staked = validator_stake(client)
    if not staked and client.stakes.maturity_seconds():
        raise InvalidTermsError(
            "no validator's stake has matured, so the first to arrive could take the reward",
            remedy="wait until the stake of validators that you trust counts",
        )
    if 0 < staked < needed:
        affordable = offer.reward * max(0, staked - bond) // collateral
        raise InvalidTermsError(
            f"the validators' stake of {format_hydra(staked)} cannot back a reward of {format_hydra(offer.reward)}",
            expected=f"at least {format_hydra(needed, 'up')} of stake",
            remedy=f"lower the reward to {format_hydra(affordable)}, or wait for more stake",
        )
