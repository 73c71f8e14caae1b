"""The embedded chain in memory: blocks, times, state, calls."""

import gc
from pathlib import Path
from typing import Any

import pytest
from eth._utils.address import generate_contract_address
from eth.vm.forks.prague import PragueVM
from eth_account import Account
from eth_account.signers.local import LocalAccount
from eth_typing import Address
from trie.hexary import HexaryTrie

from hydra_node.chain.embedded import api
from hydra_node.chain.embedded.evm import EvmChain
from hydra_node.chain.embedded.jsonrpc import RefusalError, SimulatedCall
from hydra_node.chain.embedded.store import ChainDatabase, DatabaseUnusableError

START = 1_700_000_000
ETHER = 10**18
CHAIN_ID = 99
SINK = bytes.fromhex("11" * 20)

# Runtime codes of contracts that do one thing.
RANDAO = "4460005260206000f3"  # return PREVRANDAO
TIMESTAMP = "4260005260206000f3"  # return TIMESTAMP
REVERT = "63deadbeef60e01b60005260046000fd"  # revert with the selector 0xdeadbeef


def creation(runtime: str) -> bytes:
    """Init code that copies the code after itself and returns it."""
    size = len(runtime) // 2
    return bytes.fromhex(f"60{size:02x}600c60003960{size:02x}6000f3{runtime}")


@pytest.fixture
def alice() -> LocalAccount:
    account: LocalAccount = Account.from_key(b"\x01" * 32)
    return account


@pytest.fixture
def chain(alice: LocalAccount) -> EvmChain:
    return opened(ChainDatabase.open(None), alice)


def opened(store: ChainDatabase, owner: LocalAccount, chain_id: int = CHAIN_ID) -> EvmChain:
    return EvmChain.open(store, chain_id, START, {bytes.fromhex(owner.address[2:]): 100 * ETHER})


def latest(chain: EvmChain) -> Any:
    return chain.block(chain.head.block_number)


def message(sender: bytes, to: bytes | None, value: int, data: bytes) -> SimulatedCall:
    return SimulatedCall(sender, to, value, data)


def signed(chain: EvmChain, owner: LocalAccount, nonce: int, **fields: Any) -> Any:
    transaction = {
        "type": 2,
        "chainId": CHAIN_ID,
        "nonce": nonce,
        "gas": 21_000,
        "maxFeePerGas": 10**9,
        "maxPriorityFeePerGas": 1,
        "to": "0x" + SINK.hex(),
        "value": 1,
        **fields,
    }
    if transaction["to"] is None:
        del transaction["to"]
    return PragueVM.get_transaction_builder().decode(bytes(owner.sign_transaction(transaction).raw_transaction))


def balance(chain: EvmChain, account: bytes) -> int:
    return chain.state(chain.head).get_balance(Address(account))


def deployed(chain: EvmChain, owner: LocalAccount, runtime: str) -> bytes:
    nonce = chain.state(chain.head).get_nonce(Address(bytes.fromhex(owner.address[2:])))
    code = creation(runtime)
    chain.build(
        [signed(chain, owner, nonce, to=None, value=0, data=code, gas=200_000)], chain.head.timestamp + 1, budget=5
    )
    return generate_contract_address(bytes.fromhex(owner.address[2:]), nonce)


def call(chain: EvmChain, to: bytes) -> bytes:
    return api.execute(chain.state(chain.head), message(SINK, to, 0, b"")).output


def test_a_block_runs_transactions_in_order_and_carries_the_given_time(chain: EvmChain, alice: LocalAccount) -> None:
    tried = chain.build([signed(chain, alice, nonce) for nonce in range(5)], START + 7, budget=5)
    assert [receipt.state_root for receipt in latest(chain).receipts] == [b"\x01"] * 5
    assert (chain.head.block_number, chain.head.timestamp) == (1, START + 7)
    assert balance(chain, SINK) == 5
    assert len(tried) == 5


def test_invalid_transaction_is_rejected_and_blocks_its_sender(caplog, chain: EvmChain, alice: LocalAccount) -> None:
    bob = Account.from_key(b"\x02" * 32)
    pauper = signed(chain, bob, 0)
    tried = chain.build([pauper, signed(chain, bob, 1), signed(chain, alice, 0)], START + 1, budget=5)
    assert tried == {pauper.hash, signed(chain, alice, 0).hash}
    assert "afford" in caplog.text
    assert len(latest(chain).transactions) == 1


def test_a_full_block_leaves_the_rest_for_the_next(chain: EvmChain, alice: LocalAccount) -> None:
    half = chain.head.gas_limit * 2 // 3
    candidates = [signed(chain, alice, nonce, gas=gas) for nonce, gas in enumerate((half, chain.head.gas_limit))]
    chain.build(candidates, START + 1, budget=5)
    assert [transaction.hash for transaction in latest(chain).transactions] == [candidates[0].hash]
    chain.build(candidates[1:], START + 2, budget=5)
    assert [transaction.hash for transaction in latest(chain).transactions] == [candidates[1].hash]


def test_zero_budget_still_runs_one_transaction(chain: EvmChain, alice: LocalAccount) -> None:
    chain.build([signed(chain, alice, nonce) for nonce in range(3)], START + 1, budget=0)
    assert len(latest(chain).transactions) == 1


def test_timestamps_must_increase(chain: EvmChain) -> None:
    with pytest.raises(Exception, match="timestamp must be strictly later"):
        chain.build([], START, budget=1)
    assert chain.head.block_number == 0


def test_the_base_fee_stays_low_and_empty_blocks_do_not_move_it(chain: EvmChain, alice: LocalAccount) -> None:
    for number in range(1, 6):
        chain.build([signed(chain, alice, number // 2)] if number % 2 else [], START + number, budget=5)
        assert chain.head.base_fee_per_gas == 7


def test_full_blocks_do_not_raise_the_base_fee(chain: EvmChain, alice: LocalAccount) -> None:
    for nonce in range(3):
        burning = signed(chain, alice, nonce, to=b"", data=b"\xfe", gas=29_000_000)  # an invalid opcode uses all gas
        chain.build([burning], START + 1 + nonce, budget=5)
        assert chain.head.gas_used == 29_000_000
        assert chain.head.base_fee_per_gas == 7


def test_prevrandao_differs_per_block(chain: EvmChain, alice: LocalAccount) -> None:
    contract = deployed(chain, alice, RANDAO)
    seen = set()
    for second in range(1, 4):
        chain.build([], chain.head.timestamp + second, budget=1)
        seen.add(call(chain, contract))
    assert len(seen) == 3
    assert bytes(32) not in seen


def test_call_sees_the_latest_timestamp(chain: EvmChain, alice: LocalAccount) -> None:
    contract = deployed(chain, alice, TIMESTAMP)
    chain.build([], START + 1234, budget=1)
    assert int.from_bytes(call(chain, contract), "big") == START + 1234


def test_a_revert_keeps_its_data(chain: EvmChain, alice: LocalAccount) -> None:
    contract = deployed(chain, alice, REVERT)
    with pytest.raises(RefusalError, match="execution reverted") as failure:
        call(chain, contract)
    assert failure.value.data == "0xdeadbeef"


def test_gas_estimate_is_tight(chain: EvmChain, alice: LocalAccount) -> None:
    sender = bytes.fromhex(alice.address[2:])
    for wanted in (
        message(sender, SINK, 1, b""),
        message(sender, None, 0, creation(TIMESTAMP)),
    ):
        state = chain.state(chain.head)
        gas = api.estimate(state, wanted, api.simulate(state, wanted))
        api.execute(state, wanted, gas)
        with pytest.raises(Exception, match=r"OutOfGas|gas cannot be negative"):
            api.execute(state, wanted, gas - 1)


def test_estimate_has_no_side_effects(chain: EvmChain, alice: LocalAccount) -> None:
    sender = bytes.fromhex(alice.address[2:])
    state = chain.state(chain.head)
    before = state.get_balance(Address(sender))
    call = message(sender, SINK, ETHER, b"")
    api.estimate(state, call, api.simulate(state, call))
    assert state.get_balance(Address(sender)) == before
    assert state.get_nonce(Address(sender)) == 0


def test_chain_is_reopened_from_disk(tmp_path: Path, alice: LocalAccount) -> None:
    store = ChainDatabase.open(tmp_path)
    chain = opened(store, alice)
    transaction = signed(chain, alice, 0)
    chain.build([transaction], START + 1, budget=5)
    head = chain.head.hash
    store.close()
    store = ChainDatabase.open(tmp_path)
    again = opened(store, alice)
    assert again.head.hash == head
    found = again.find_transaction(transaction.hash)
    assert found is not None and found[0].transactions[0].hash == transaction.hash
    assert balance(again, SINK) == 1
    store.close()


def test_chain_id_mismatch_is_rejected(tmp_path: Path, alice: LocalAccount) -> None:
    store = ChainDatabase.open(tmp_path)
    opened(store, alice)
    with pytest.raises(DatabaseUnusableError, match="id 99"):
        opened(store, alice, chain_id=7)
    store.close()


def test_database_is_locked_exclusively(tmp_path: Path) -> None:
    store = ChainDatabase.open(tmp_path)
    with pytest.raises(DatabaseUnusableError, match="locked"):
        ChainDatabase.open(tmp_path)
    store.close()
    ChainDatabase.open(tmp_path).close()


def test_non_database_file_is_reported(tmp_path: Path) -> None:
    path = tmp_path / "chain.sqlite"
    path.write_bytes(b"not a database, but long enough to have a header " * 40)
    with pytest.raises(DatabaseUnusableError, match="not a database"):
        ChainDatabase.open(tmp_path)


def test_uncommitted_writes_are_lost_together(tmp_path: Path) -> None:
    store = ChainDatabase.open(tmp_path)
    store[b"kept"] = b"1"
    store.commit()
    store[b"new"] = b"2"
    del store[b"kept"]
    store.close()
    store = ChainDatabase.open(tmp_path)
    assert b"kept" in store and b"new" not in store


def test_a_mined_block_leaves_no_state_in_memory(chain: EvmChain, alice: LocalAccount) -> None:
    def tries_in_memory() -> int:
        gc.collect()
        return sum(type(each) is HexaryTrie for each in gc.get_objects())

    before = tries_in_memory()
    for nonce in range(10):
        assert chain.build([signed(chain, alice, nonce)], START + nonce + 1, budget=10)
    assert tries_in_memory() <= before
