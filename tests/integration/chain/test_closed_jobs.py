"""Only the trainers that a sponsor names consider its job, or can join it."""

import pytest

from hydra_node.chain.abi.reverts import RevertedError
from hydra_node.chain.bindings.structs import TrainingTerms
from hydra_node.chain.contracts.actions import open_job
from hydra_node.p2p.identity import Identity
from hydra_node.protocol.jobs import registration
from hydra_node.trainer.seat_search import SeatSearch
from hydra_node.trainer.selection import open_jobs
from tests.support.chain.committee import JOB, form_committee
from tests.support.chain.network import Network

TERMS = TrainingTerms(rate_per_sample=1, stake=4 * 10**18, steps=10, min_trainers=1, seats=64)
SOMEBODY_ELSE = "0x" + "1" * 40


def test_a_wallet_joins_only_the_closed_job_that_names_it(network: Network) -> None:
    client, identity = network.treasury, Identity.generate()
    ours = open_job(client, JOB, TERMS, trainers=[SOMEBODY_ELSE, client.address])
    form_committee(client, ours)
    theirs = open_job(client, JOB, TERMS, trainers=[SOMEBODY_ELSE])
    form_committee(client, theirs)
    registration.stake_up_to(client, 2 * TERMS.stake)
    client.history.refresh()
    found = open_jobs(client, identity, SeatSearch(client.address))
    assert {ours, theirs}.intersection(found) == {ours}  # other tests share this chain

    registration.join(client, identity, ours)
    with pytest.raises(registration.RegistrationError, match="is closed"):
        registration.join(client, identity, theirs)
    with pytest.raises(RevertedError, match="has not named"):
        client.training.join(theirs)
    assert registration.has_joined(client, ours) and not registration.has_joined(client, theirs)
    assert registration.unallocated_stake(client) == 2 * TERMS.stake, "only a seat locks stake"
