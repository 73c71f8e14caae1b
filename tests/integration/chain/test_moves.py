"""The local digests and signature checks of moves agree with `TrainingRegistry`."""

import pytest

from hydra_node.chain.abi.reverts import RevertedError
from hydra_node.chain.bindings.events import Accused, AccuserRewarded, Certified, Restarted, RoundSettled
from hydra_node.chain.bindings.structs import Certificate, Launch, Result, TrainingTerms
from hydra_node.chain.contracts.actions import open_job, stake
from hydra_node.chain.contracts.client import ChainClient
from hydra_node.chain.contracts.committee_moves import move_digest, signer_of
from hydra_node.chain.contracts.lifecycle import advance, current_phase
from hydra_node.chain.enums import Role
from tests.support.chain.committee import JOB, begin_training, decide, form_committee, make_move, skip_time
from tests.support.chain.network import Network
from tests.support.chain.projection_check import assert_projection_matches_contracts

HYDRA = 10**18
TERMS = TrainingTerms(rate_per_sample=1, stake=4 * HYDRA, steps=10, min_trainers=1, seats=64)
CURVE_ORDER = 0xFFFFFFFFFFFFFFFFFFFFFFFFFFFFFFFEBAAEDCE6AF48A03BBFD25E8CD0364141


@pytest.fixture
def validator(network: Network) -> ChainClient:
    return network.treasury


@pytest.fixture
def job(validator: ChainClient) -> int:
    """A training job whose committee has formed."""
    job_id = open_job(validator, JOB, TERMS)
    form_committee(validator, job_id)
    return job_id


def certificate(step: int) -> Certificate:
    return Certificate(step, b"r" * 32, b"s" * 32, "bafy")


def test_the_digest_of_each_move_becomes_the_link(validator: ChainClient, job: int) -> None:
    launch = Launch([validator.address], [validator.training.address], opens_at=5)
    restarted = make_move(validator, job, launch).event(Restarted)
    certified = make_move(validator, job, certificate(5)).event(Certified)
    assert (restarted.number, restarted.step, restarted.launch) == (1, 0, launch)
    assert (certified.launch, certified.certificate, certified.signers) == (1, certificate(5), 1)
    assert restarted.link == move_digest(validator.deployment, job, bytes(32), launch)
    assert certified.link == move_digest(validator.deployment, job, restarted.link, certificate(5))


def test_a_signature_has_a_signer_only_if_the_contract_accepts_it(validator: ChainClient, job: int) -> None:
    launch = Launch([validator.address], [], opens_at=0)
    digest = move_digest(validator.deployment, job, bytes(32), launch)
    signature = validator.sign_message(digest)
    r, s, v = signature[:32], signature[32:64], signature[64]
    mirrored = r + (CURVE_ORDER - int.from_bytes(s)).to_bytes(32) + bytes([55 - v])
    other_recovery_ids = [r + s + bytes([v - 27]), r + s + bytes([v + 10])]
    invalid_points = [bytes(32) + signature[32:], b"\xff" * 32 + signature[32:], r + bytes(32) + bytes([v])]
    for malformed in (b"", r + s, signature + b"\0", mirrored, *other_recovery_ids, *invalid_points):
        assert signer_of(digest, malformed) is None
        with pytest.raises(RevertedError):
            validator.training.restart(job, launch, malformed)
    assert signer_of(digest, signature) == validator.address
    validator.training.restart(job, launch, signature)
    with pytest.raises(RevertedError, match="another move came first"):
        validator.training.restart(job, launch, signature)


def test_projection_and_phase_follow_two_closing_rounds(network: Network, validator: ChainClient, job: int) -> None:
    trainer = network.client(tokens=5 * HYDRA)
    stake(trainer, Role.TRAINER, 5 * HYDRA)
    trainer.training.bind_peer(b"k" * 32, bytes(64))
    trainer.training.join(job)
    assert current_phase(trainer, job).label == "waiting for trainers"
    begin_training(validator, job)
    assert current_phase(trainer, job).label == "training"
    make_move(validator, job, certificate(TERMS.steps))
    assert current_phase(trainer, job).label == "waiting for validators"

    advance(validator, job)
    accused = trainer.training.accuse(job, Role.TRAINER, "bafy").event(Accused)
    for penalties in ([], [accused.number << 160 | int(trainer.address, 16)]):
        assert current_phase(trainer, job).label == "being audited"
        assert_projection_matches_contracts(trainer)
        decide(validator, job, Result(b"r" * 32, HYDRA, last=True, penalties=penalties, evidence_cid="bafy"))
        skip_time(validator, validator.escrow.job(job).appeal_seconds)
        advance(validator, job)

    assert current_phase(trainer, job).label == "settled"
    assert_projection_matches_contracts(trainer)
    assert [event.result.last for event in trainer.history.find(RoundSettled, job_id=job)] == [False, True]
    assert [event.amount for event in trainer.history.find(AccuserRewarded, job_id=job)] == [accused.bond]
