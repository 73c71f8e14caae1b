"""Preflight checks of a sponsor's terms, run before any funds are escrowed."""

from __future__ import annotations

import math

from hydra_node.chain.amounts import format_hydra
from hydra_node.chain.bindings.structs import CampaignTerms, TrainingTerms
from hydra_node.chain.contracts.client import ChainClient
from hydra_node.chain.enums import Role
from hydra_node.errors import HydraError

EXIT_SECONDS = 7 * 24 * 3600
"""Maximum time that funds stay locked after the last window closes."""
MAX_WINDOWS_SECONDS = 365 * 24 * 3600
MAX_POST_SECONDS = 6 * 3600  # trainers refuse jobs whose last rounds could outlast the escrow
DURATION_MARGIN = 4


class InvalidTermsError(HydraError):
    """A campaign or job could not complete under these terms."""


def check_campaign(client: ChainClient, terms: CampaignTerms, reward: int) -> None:
    """Raise InvalidTermsError or InvalidArgumentError if the terms are invalid."""
    _check_window("total window duration", campaign_seconds(terms))
    if reward <= terms.validator_fee + terms.gas_pool:
        raise InvalidTermsError(
            f"the reward of {format_hydra(reward)} does not cover one validator fee and the gas pool",
            expected=f"more than {format_hydra(terms.validator_fee + terms.gas_pool)}",
            remedy="increase the reward, or lower --validator-fee or --gas-pool",
        )
    if terms.relay_fee > terms.bond:
        raise InvalidTermsError(
            f"the relay fee of {format_hydra(terms.relay_fee)} exceeds the bond",
            expected=f"at most {format_hydra(terms.bond)}, so that relaying unrevealed commits is unprofitable",
        )
    # ABI-encode without sending, to reject values that overflow the contract's types.
    client.submissions.call("openCampaign", 0, terms)


def _check_window(name: str, seconds: int, limit: int = MAX_WINDOWS_SECONDS) -> None:
    if not 0 < seconds <= limit:
        raise InvalidTermsError(f"{name} of {seconds} s is out of range", expected=f"1 s to {limit} s")


def check_training(client: ChainClient, terms: TrainingTerms, reward: int, samples: int) -> None:
    """Raise InvalidTermsError or InvalidArgumentError if the terms are invalid for a job of `samples` in total."""
    _check_window("posting window (--post-seconds)", terms.post_seconds, MAX_POST_SECONDS)
    if terms.penalty > terms.min_stake:
        raise InvalidTermsError(
            f"the penalty of {format_hydra(terms.penalty)} exceeds the minimum stake",
            expected=f"at most {format_hydra(terms.min_stake)}",
            remedy="lower --penalty, or increase --min-stake",
        )
    pay = samples * terms.rate_per_sample
    if reward < pay:
        auditors = len(client.stakes.operators(Role.VALIDATOR))
        fees = math.ceil(terms.steps / terms.round_steps) * auditors * terms.audit_fee
        raise InvalidTermsError(
            f"the reward of {format_hydra(reward)} does not cover {samples} samples",
            expected=f"at least {format_hydra(pay + fees)}, {format_hydra(fees)} of it for audits",
            remedy="increase the reward, or lower --rate",
        )
    # ABI-encode without sending, as in `check_campaign`.
    client.training.call("openTraining", 0, terms)


def campaign_seconds(terms: CampaignTerms) -> int:
    """Return the time from the opening of a campaign to the end of scoring, in seconds."""
    return terms.commit_seconds + terms.reveal_seconds + terms.score_commit_seconds + terms.score_reveal_seconds


def training_seconds(expected_seconds: float) -> int:
    """Return the time to reserve for a job of this estimated duration. Raises InvalidTermsError beyond a year."""
    _check_window("expected job duration", math.ceil(expected_seconds) or 1)
    return min(math.ceil(DURATION_MARGIN * expected_seconds), MAX_WINDOWS_SECONDS)
