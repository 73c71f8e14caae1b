"""A hosted chain keeps time without blocks, and no time passes on it while its host is down."""

import threading
import time
from collections.abc import Iterable
from dataclasses import dataclass
from pathlib import Path

import pytest
from eth_account import Account
from eth_account.signers.local import LocalAccount
from eth_utils.address import to_canonical_address

from hydra_node.chain.bindings.events import DrawRequested
from hydra_node.chain.embedded import producer as producer_module
from hydra_node.chain.embedded.api import EthApi, decode_transaction
from hydra_node.chain.embedded.evm import EvmChain
from hydra_node.chain.embedded.jsonrpc import SimulatedCall
from hydra_node.chain.embedded.store import ChainDatabase
from hydra_node.chain.events.layouts import layout_of
from hydra_node.chain.finality import HOSTED_CHAIN
from hydra_node.chain.rpc import clock as chain_clock
from hydra_node.chain.rpc.schema import time_at
from hydra_node.hosting import clock
from hydra_node.hosting.clock import PausingProducer, SavedTime
from hydra_node.hosting.member_api import MemberBudget

NIGHT = 8 * 3600
TREASURY, VALIDATOR, MEMBER, *OTHERS = (Account.create() for _ in range(8))
FUNDS = {to_canonical_address(each.address): 10**18 for each in (TREASURY, VALIDATOR, MEMBER, *OTHERS)}
RETURN_TIMESTAMP = bytes.fromhex("42 5f 52 6020 5f f3")
LOG_A_DRAW = b"\x7f" + layout_of(DrawRequested).signature + bytes.fromhex("5f5fa1")


@dataclass
class Machine:
    """A host's producer in virtual time, on a chain whose first block is a night old."""

    producer: PausingProducer
    monotonic_time: float = 1000.0

    @classmethod
    def start(cls, folder: Path, chain: EvmChain | None = None) -> Machine:
        chain = chain or EvmChain.open(ChainDatabase.open(None), HOSTED_CHAIN, int(time.time()) - NIGHT, FUNDS)
        saved = SavedTime(folder / "time")
        treasury, validator = (to_canonical_address(each.address) for each in (TREASURY, VALIDATOR))
        producer = PausingProducer(chain, treasury, validator, saved, saved.read())
        producer.is_paused = False
        return cls(producer)

    def run(self, gaps: Iterable[float]) -> None:
        for gap in gaps:
            self.monotonic_time += gap
            self.producer.tick(gap)
            self.producer.mine_if_due(self.monotonic_time)

    def send(self, sender: LocalAccount, code: bytes = b"") -> None:
        chain = self.producer.chain
        account = to_canonical_address(sender.address)
        nonce = self.producer.pool.next_nonce(account, chain.state(chain.head).get_nonce(account))
        fields = {"data": code, "gas": 100_000, "gasPrice": 10**9, "nonce": nonce, "chainId": HOSTED_CHAIN}
        self.producer.submit(decode_transaction(sender.sign_transaction(fields).raw_transaction))

    @property
    def blocks(self) -> int:
        return self.producer.chain.head.block_number

    @property
    def seconds_passed(self) -> int:
        """As a member sees them."""
        find_block = EthApi(self.producer).methods()["eth_getBlockByNumber"]
        return time_at(find_block("latest")) - time_at(find_block(0))


@pytest.fixture
def machine(tmp_path: Path) -> Machine:
    return Machine.start(tmp_path)


def test_neither_a_night_switched_off_nor_one_asleep_counts(machine: Machine) -> None:
    machine.run([1] * 10)
    assert machine.seconds_passed == 10
    machine.run([NIGHT])
    assert machine.seconds_passed == 10 + clock.MAX_TICK_SECONDS


def test_one_tick_a_second_shows_members_every_second(machine: Machine) -> None:
    machine.run([0.3])
    for second in range(1, 200):
        machine.run([machine.producer.seconds_until_tick()])
        assert machine.seconds_passed == second


def test_the_miner_wakes_for_a_transaction_and_for_the_end(machine: Machine, monkeypatch: pytest.MonkeyPatch) -> None:
    producer, mined = machine.producer, threading.Event()
    monkeypatch.setattr(producer.pool, "discard", lambda _: mined.set())
    miner = threading.Thread(target=producer.run, daemon=True)
    miner.start()
    machine.send(MEMBER)
    assert mined.wait(60)
    producer.stop()
    miner.join(60)
    assert machine.blocks and not miner.is_alive()


def test_transactions_are_mined_at_once_but_do_not_speed_up_the_clock(machine: Machine) -> None:
    machine.send(MEMBER)
    machine.run([0.125])
    assert machine.blocks == 1
    for _ in range(79):
        machine.send(MEMBER)
        machine.run([0.125])
    assert machine.seconds_passed in (10, 11)


def test_a_backlog_of_one_member_delays_others_by_one_block(machine: Machine, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(producer_module, "_BUILDING_SHARE", 0)  # as if each transaction took a whole block's time
    for _ in range(10):
        machine.send(MEMBER)
    machine.send(OTHERS[0])
    machine.run([1, 1])
    chain = machine.producer.chain
    assert chain.state(chain.head).get_nonce(to_canonical_address(OTHERS[0].address)) == 1


@pytest.mark.parametrize("own", [VALIDATOR, TREASURY], ids=["validator", "treasury"])
def test_no_number_of_wallets_gets_ahead_of_the_host(
    own: LocalAccount, machine: Machine, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(producer_module, "_BUILDING_SHARE", 0)
    machine.send(own)
    machine.run([1])
    for wallet in OTHERS:
        machine.send(wallet)
    machine.send(own)
    machine.run([1])
    chain = machine.producer.chain
    assert chain.state(chain.head).get_nonce(to_canonical_address(own.address)) == 2


def test_no_member_can_move_a_stopped_clock(machine: Machine) -> None:
    machine.producer.is_paused = True
    machine.send(MEMBER)
    machine.run([1] * 10)
    assert machine.seconds_passed == 0
    machine.send(TREASURY)
    machine.run([1] * 10)
    assert machine.seconds_passed == 1


def test_an_idle_chain_keeps_time_without_blocks_even_across_a_restart(machine: Machine, tmp_path: Path) -> None:
    machine.run([4] * 900)
    assert (machine.seconds_passed, machine.blocks) == (3600, 0)
    restarted = Machine.start(tmp_path, machine.producer.chain)
    restarted.run([1])
    assert restarted.seconds_passed == 3601


def test_a_damaged_time_ends_no_job(machine: Machine, tmp_path: Path) -> None:
    machine.run([1])
    file = tmp_path / "time"
    file.write_bytes(b"\0\0\1" + file.read_bytes()[3:])
    assert Machine.start(tmp_path, machine.producer.chain).seconds_passed == 0


def test_calls_see_a_deadline_pass_without_a_block(machine: Machine) -> None:
    call = EthApi(machine.producer).methods()["eth_call"]
    message = SimulatedCall.decode({"data": f"0x{RETURN_TIMESTAMP.hex()}"})
    before = int(call(message), 16)
    machine.run([1] * 30)
    assert int(call(message), 16) == before + 30


def test_a_block_is_later_than_any_time_that_a_member_has_seen(machine: Machine) -> None:
    """A validator that has seen a campaign close must not find a later commitment to it."""
    machine.run([1] * 30)
    seen = machine.producer.chain_time()
    machine.send(MEMBER)
    machine.run([0.125])
    assert machine.producer.chain.head.timestamp == seen + 1


def test_only_a_draw_gets_empty_blocks(machine: Machine, tmp_path: Path) -> None:
    machine.send(MEMBER)
    machine.run([1] * 10)
    assert machine.blocks == 1
    machine.send(MEMBER, LOG_A_DRAW)
    machine.run([1])
    restarted = Machine.start(tmp_path, machine.producer.chain)
    restarted.run([1] * 10)
    assert restarted.blocks == 2 + clock.SEED_BLOCKS


def test_deadlines_are_shown_at_the_time_when_they_will_pass(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(chain_clock._Display, "lag_seconds", 0)
    deadline = 1_800_000_000
    after_a_night = chain_clock.format_timestamp(deadline + NIGHT)
    for lag in (NIGHT, NIGHT + 10):
        chain_clock.set_display_offset(lag)
        assert chain_clock.format_timestamp(deadline) == after_a_night


def test_a_flood_gets_only_its_share_of_the_hosts_time() -> None:
    budget, now, served = MemberBudget().seconds, 1000.0, 0
    while now < 1000 + 3600:
        now += budget.delay(now) + 1
        budget.charge(1, now)
        served += 1
    assert served <= 3600 / 4 + budget.burst + 2
    assert budget.delay(now + budget.burst) == 0
