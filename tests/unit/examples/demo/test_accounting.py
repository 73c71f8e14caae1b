"""The demo's token accounting, derived from events."""

from typing import Any

from examples.demo import accounting
from hydra_node.chain.bindings.base import ContractEvent
from hydra_node.chain.bindings.events import (
    AccuserRewarded,
    Appealed,
    BondForfeited,
    BondSettled,
    CampaignOpened,
    Claimed,
    Collected,
    Committed,
    FeePaid,
    JobEnded,
    JobOpened,
    Slashed,
    Staked,
    TrainerBanned,
    Transfer,
    Withdrawn,
)
from hydra_node.chain.bindings.structs import CampaignTerms, JobTerms
from tests.support.events import make_event

SPONSOR, WORKER, ESCROW, STAKES = (f"0x{n:040x}" for n in range(1, 5))
NAMES = {SPONSOR: "sponsor", WORKER: "worker"}


def sample_events() -> list[ContractEvent]:
    terms = CampaignTerms(1, 1, 64, bond=7, max_total_items=64, stranger_fee=1, invited_only=False)
    return [
        make_event(Transfer, from_=accounting.ZERO_ADDRESS, to=SPONSOR, value=1000),
        make_event(Transfer, from_=SPONSOR, to=ESCROW, value=500),
        make_event(JobOpened, job_id=1, terms=JobTerms(b"", "", 500, 30, 2, 1), opening_fee=2),
        make_event(CampaignOpened, job_id=1, terms=terms),
        make_event(Committed, job_id=1, fee=1, submission_id=1),
        make_event(Committed, job_id=1, fee=1, submission_id=2),
        make_event(BondSettled, job_id=1, bond=7, returned=True),
        make_event(Claimed, job_id=1, account=WORKER, amount=120),
        make_event(JobEnded, job_id=1, refund=350),
        make_event(Appealed, job_id=1, fee=60),
        make_event(FeePaid, job_id=1, account=WORKER, amount=80),
        make_event(FeePaid, job_id=1, account=accounting.ZERO_ADDRESS, amount=10),
        make_event(Staked, role=1, operator=WORKER, amount=90),
        make_event(TrainerBanned, job_id=1, trainer=WORKER, slashed=24),
        make_event(AccuserRewarded, job_id=1, accuser=SPONSOR, amount=6),
        make_event(Slashed, job_id=1, role=1, operator=WORKER, amount=24),
        make_event(BondForfeited, job_id=1, accuser=WORKER, amount=6),
        make_event(Slashed, job_id=1, role=1, operator=WORKER, amount=6),
        make_event(Collected, account=SPONSOR, amount=350 + 7 + 6),
        make_event(Withdrawn, role=1, operator=WORKER, amount=20),
    ]


def report(events: list[ContractEvent], held: dict[str, int], supply: int = 1000) -> dict[str, Any]:
    return accounting.to_report(accounting.accounts(events, lambda a: NAMES[a]), held, supply, events)


HELD = {"JobEscrow": 7 + 80 + 38, "StakeManager": 40}  # a bond, an uncollected fee, and what was burned


def test_every_wei_is_accounted_for() -> None:
    accounts = accounting.accounts(sample_events(), lambda address: NAMES[address])
    assert accounts["escrow of job 1"].remaining == 0
    assert accounts["trainer stake of worker"] == accounting.Holding("StakeManager", 90, 0, 20, 30)
    assert accounts["bonds of campaign 1"].remaining == 7
    assert report(sample_events(), HELD)["burned_wei"] == 2 + 2 * 1 + 18 + 6 + 10
    assert report(sample_events(), HELD)["balanced"]


def test_underfunded_contract_is_unbalanced() -> None:
    assert not report(sample_events(), {**HELD, "StakeManager": 39})["balanced"]


def test_missing_contract_is_unbalanced() -> None:
    held = {name: wei for name, wei in HELD.items() if name != "StakeManager"}
    assert not report(sample_events(), held)["balanced"]


def test_overpayment_is_unbalanced() -> None:
    events = [*sample_events(), make_event(Claimed, job_id=1, account=WORKER, amount=1)]
    assert not report(events, {**HELD, "JobEscrow": HELD["JobEscrow"] - 1})["balanced"]


def test_supply_mismatch_is_unbalanced() -> None:
    assert not report(sample_events(), HELD, supply=1001)["balanced"]


def test_no_accounts_is_unbalanced() -> None:
    assert not report([], {})["balanced"]
