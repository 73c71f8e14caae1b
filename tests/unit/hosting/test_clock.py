"""No time passes on a hosted chain while its host is away."""

import itertools
import time
from collections.abc import Callable, Iterable
from types import SimpleNamespace

import pytest
from eth_account import Account
from eth_account.signers.local import LocalAccount
from eth_utils.address import to_canonical_address

from hydra_node.chain.finality import HOSTED_CHAIN
from hydra_node.chain.rpc import clock as chain_clock
from hydra_node.devnet.embedded.api import decode_transaction
from hydra_node.devnet.embedded.evm import EvmChain
from hydra_node.devnet.embedded.store import ChainDatabase
from hydra_node.hosting import clock
from hydra_node.hosting.clock import OutageDetector, PausingProducer
from hydra_node.hosting.member_api import MemberBudget

NIGHT = 8 * 3600
TREASURY, MEMBER = Account.create(), Account.create()
FUNDS = {to_canonical_address(each.address): 10**18 for each in (TREASURY, MEMBER)}
Run = Callable[..., EvmChain]


@pytest.fixture
def run(monkeypatch: pytest.MonkeyPatch) -> Run:
    """Run a producer for ticks that are so many seconds apart, on a chain whose last block is a night old."""

    def run(gaps: Iterable[float], *, is_paused: bool = False, sender: LocalAccount | None = None) -> EvmChain:
        chain = EvmChain.open(ChainDatabase.open(None), HOSTED_CHAIN, int(time.time()) - NIGHT, FUNDS)
        producer = PausingProducer(chain, lambda: is_paused, to_canonical_address(TREASURY.address))
        if sender:
            transfer = {"to": sender.address, "gas": 21_000, "gasPrice": 10**9, "nonce": 0, "chainId": HOSTED_CHAIN}
            producer.submit(decode_transaction(sender.sign_transaction(transfer).raw_transaction))
        now = [0.0]
        moments = itertools.accumulate(gaps)

        def wait(_seconds: float) -> bool:
            now[0] = next(moments, -1)
            return now[0] < 0

        monkeypatch.setattr(clock, "time", SimpleNamespace(monotonic=lambda: now[0]))
        monkeypatch.setattr(producer._stopped, "wait", wait)
        producer.run()
        return chain

    return run


def seconds_passed(chain: EvmChain) -> int:
    return chain.head.timestamp - chain.block(0).header.timestamp


def test_neither_a_night_switched_off_nor_one_asleep_counts(run: Run) -> None:
    assert seconds_passed(run([1] * 10)) == 10
    assert seconds_passed(run([*[1] * 5, NIGHT, *[1] * 5])) == 10 + clock.MAX_TICK_SECONDS
    assert seconds_passed(run([1] * 10, is_paused=True)) == 0


def test_a_transaction_is_mined_at_once_but_does_not_speed_up_the_clock(run: Run) -> None:
    assert seconds_passed(run([0.05], sender=MEMBER)) == 1
    assert seconds_passed(run([0.125] * 80, sender=MEMBER)) == 10


def test_no_member_can_move_a_stopped_clock(run: Run) -> None:
    assert seconds_passed(run([1] * 10, is_paused=True, sender=MEMBER)) == 0
    assert seconds_passed(run([1] * 10, is_paused=True, sender=TREASURY)) == 1


def test_deadlines_are_shown_at_the_time_when_they_will_pass(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(chain_clock._Display, "lag_seconds", 0)
    deadline = 1_800_000_000
    after_a_night = chain_clock.format_timestamp(deadline + NIGHT)
    for lag in (NIGHT, NIGHT + clock.IDLE_BLOCK_SECONDS):
        chain_clock.show_dates_later_by(lag)
        assert chain_clock.format_timestamp(deadline) == after_a_night


def test_an_idle_chain_keeps_time_with_few_blocks(run: Run) -> None:
    chain = run([2] * 200)
    assert 400 - clock.IDLE_BLOCK_SECONDS < seconds_passed(chain) <= 400
    assert chain.head.block_number <= clock.BUSY_SECONDS / 2 + 400 / clock.IDLE_BLOCK_SECONDS


def test_the_host_is_cut_off_only_if_several_members_fall_silent_together() -> None:
    detector = OutageDetector()
    assert not detector.is_cut_off(100, [99, 90])
    assert not detector.is_cut_off(110, [99]), "the last member has closed its laptop"
    assert not detector.is_cut_off(120, [])
    assert detector.is_cut_off(208, [200, 199])
    assert detector.is_cut_off(200 + NIGHT, []), "their connections have timed out"
    assert not detector.is_cut_off(201 + NIGHT, [201 + NIGHT])
    assert detector.is_cut_off(2 * NIGHT, [0, 0]) and not detector.is_cut_off(2 * NIGHT + clock.MAX_CUT_OFF_SECONDS, [])


def test_a_flood_gets_only_its_share_of_the_hosts_time() -> None:
    budget, now, served = MemberBudget().seconds, 1000.0, 0
    while now < 1000 + 3600:
        now += budget.delay(now) + 1
        budget.charge(1, now)
        served += 1
    assert served <= 3600 / 4 + budget.burst + 2
    assert budget.delay(now + budget.burst) == 0
