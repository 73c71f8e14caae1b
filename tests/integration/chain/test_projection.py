"""The projection of the events matches the contracts' state."""

import pytest

from hydra_node.chain.bindings.structs import Result, TrainingTerms
from hydra_node.chain.contracts.actions import commit_submission, open_job
from hydra_node.chain.contracts.lifecycle import advance, current_phase
from tests.support.chain.committee import CAMPAIGN, JOB, decide, form_committee, skip_time, stranger_lot
from tests.support.chain.network import Network
from tests.support.chain.projection_check import assert_projection_matches_contracts

pytestmark = pytest.mark.slow

HYDRA = 10**18


def test_projection_and_phase_follow_a_campaign(network: Network) -> None:
    client = network.client(tokens=200 * HYDRA)
    campaign, training = open_job(client, JOB, CAMPAIGN), open_job(client, JOB, TrainingTerms(1, HYDRA, 1, 1, seats=64))
    client.settlements.cancel(training)
    assert current_phase(client, training).label == "canceled"
    assert current_phase(client, campaign).label == "waiting for validators to accept"

    form_committee(network.treasury, campaign)
    commit_submission(client, campaign, stranger_lot(b"\x07" * 32))
    client.submissions.revoke(commit_submission(client, campaign, stranger_lot(b"\x08" * 32)))
    assert current_phase(client, campaign).label == "accepting data"

    skip_time(client, JOB.duration)
    advance(client, campaign)
    assert current_phase(client, campaign).label == "being scored"
    assert_projection_matches_contracts(client)

    decide(network.treasury, campaign, Result(b"r" * 32, HYDRA, last=True, penalties=[], evidence_cid="bafy"))
    skip_time(client, client.escrow.job(campaign).appeal_seconds)
    advance(client, campaign)
    assert current_phase(client, campaign).label == "settled"
    assert_projection_matches_contracts(client)
