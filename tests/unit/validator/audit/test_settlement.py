"""A result follows from a round's inputs alone."""

from dataclasses import replace
from unittest.mock import MagicMock

from hydra_node.ipfs.ipld import dag
from hydra_node.ipfs.ipld.cid import MAX_BLOCK_BYTES
from hydra_node.protocol.learning_curve import StepMetrics
from hydra_node.protocol.settlements import SettlementDocument, TrainerStatement
from hydra_node.runner.accusations import Judgment
from hydra_node.runner.replay import Offense
from hydra_validator.audit.settlement import (
    MAX_PENALTIES,
    PaidSegment,
    RoundInputs,
    penalties,
    rewards,
    rule_on_appeal,
    settle,
)
from hydra_validator.committee.judge import ProposedResult

ANN, EVE = "0x" + "Aa" * 20, "0x" + "Ee" * 20
SEGMENT = PaidSegment({"ann": 5, "eve": 7}, [StepMetrics(0, 100)])
INPUTS = RoundInputs(
    job_id=7,
    steps=8,
    rate=10,
    wallets={"ann": ANN, "eve": EVE, "idle": "0x" + "11" * 20},
    previous=SettlementDocument([]),
    segments=[SEGMENT],
    is_cut_short=False,
    judgments={},
    false_steps=[],
    model="",
)


def convicting(*wallets: str) -> Judgment:
    return Judgment(dict.fromkeys(wallets, Offense.GRADIENT), step=3)


def test_every_certified_sample_is_paid_even_to_a_culprit() -> None:
    inputs = replace(INPUTS, segments=[SEGMENT, SEGMENT], judgments={0: convicting(EVE)})
    assert rewards(inputs) == {ANN.lower(): 100, EVE.lower(): 140}
    result, block = settle(inputs, rewards(inputs))
    assert (result.total, result.last, result.penalties) == (240, False, [int(EVE, 16)])
    offenses = [(each["peer"], each["offense"]) for each in dag.decode(block)["trainers"]]
    assert offenses == [("ann", ""), ("eve", "signed a false gradient in step 3")]


def test_earlier_pay_and_offenses_carry_over() -> None:
    previous = SettlementDocument(
        [{"account": EVE.lower(), "cumulative": "30"}], (TrainerStatement(EVE.lower(), "eve", 3, "lied"),), model="m"
    )
    inputs = replace(INPUTS, previous=previous, judgments={4: convicting(EVE)})
    assert rewards(inputs) == {ANN.lower(): 50, EVE.lower(): 100}
    document = dag.decode(settle(inputs, rewards(inputs))[1])
    assert document["model"] == "m"
    assert (document["trainers"][1]["samples"], document["trainers"][1]["offense"]) == (10, "lied")


def test_the_first_accusation_takes_the_reward_and_a_later_true_one_keeps_its_bond() -> None:
    judgments = {2: convicting(ANN, EVE), 0: Judgment(), 1: convicting(EVE), 3: convicting(EVE)}
    assert [penalty.encode() for penalty in penalties(judgments)] == [
        1 << 160 | int(EVE, 16),
        2 << 160 | int(ANN, 16),
        0,
    ]


def test_a_flood_of_dismissals_displaces_no_conviction() -> None:
    judgments = dict.fromkeys(range(200), Judgment()) | {200: convicting(EVE)}
    found = [penalty.encode() for penalty in penalties(judgments)]
    assert len(found) == MAX_PENALTIES and found[0] == 200 << 160 | int(EVE, 16)


def test_the_order_in_which_a_validator_learned_things_does_not_matter() -> None:
    judgments = {0: convicting(EVE, ANN), 1: Judgment({EVE: Offense.SUM}, step=5)}
    inputs = replace(INPUTS, judgments=judgments, false_steps=[3, 5])
    backwards = replace(
        inputs,
        judgments=dict(reversed(judgments.items())),
        false_steps=[5, 3, 3],
        wallets=dict(reversed(list(inputs.wallets.items()))),
    )
    assert settle(inputs, rewards(inputs)) == settle(backwards, rewards(backwards))


def test_the_result_of_a_job_with_the_most_trainers_fits_into_one_block() -> None:
    wallets = {f"12D3KooW{number:044}": f"0x{number + 1:040x}" for number in range(4096)}  # MAX_TRAINERS
    culprits = dict.fromkeys(wallets.values(), Offense.EXECUTION)
    segment = PaidSegment(dict.fromkeys(wallets, 10**12), [])
    judgments = {0: Judgment(culprits, 10**8)}
    inputs = RoundInputs(1, 10**8, 10**12, wallets, SettlementDocument([]), [segment], False, judgments, [], "")
    _, block = settle(inputs, rewards(inputs))
    assert len(block) < 0.9 * MAX_BLOCK_BYTES


def test_an_appeal_faults_only_a_result_that_is_false_on_its_own_inputs() -> None:
    ann, eve = ANN.lower(), EVE.lower()
    true = ProposedResult(MagicMock(), settle(INPUTS, rewards(INPUTS))[0], "challenger")
    false = replace(true, result=settle(INPUTS, {eve: 120})[0])
    assert rule_on_appeal(INPUTS, INPUTS, true, fee=24) == ({ann: 50, eve: 70}, False)
    assert rule_on_appeal(INPUTS, INPUTS, false, fee=24) == ({ann: 50, eve: 70}, True)
    # Without the committee's accusations, only its payments can be judged.
    convicts = replace(true, result=replace(true.result, penalties=[1]))
    assert not rule_on_appeal(INPUTS, INPUTS, convicts, fee=24, pay_only=True).is_fault
    assert rule_on_appeal(INPUTS, INPUTS, false, fee=24, pay_only=True) == ({ann: 50, eve: 70}, True)
    # Those who gain from a further input reimburse the challenger. A lost input proves nothing, and halves that.
    more = replace(INPUTS, segments=[SEGMENT, SEGMENT])
    assert rule_on_appeal(more, INPUTS, true, fee=24) == ({ann: 90, eve: 126, "challenger": 24}, False)
    assert rule_on_appeal(more, INPUTS, true, fee=999) == ({ann: 50, eve: 70, "challenger": 120}, False)
    assert rule_on_appeal(INPUTS, None, false, fee=24) == ({ann: 45, eve: 63, "challenger": 12}, False)
