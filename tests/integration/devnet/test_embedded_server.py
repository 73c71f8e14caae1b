"""The embedded chain as a subprocess, accessed with web3.py over HTTP."""

import itertools
import json
import os
import signal
import subprocess
import sys
import time
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any

import pytest
import requests
from eth_account import Account
from eth_account.signers.local import LocalAccount
from web3 import HTTPProvider, Web3
from web3.exceptions import ContractCustomError, Web3RPCError

from hydra_node.chain.abi.artifacts import ARTIFACTS
from hydra_node.devnet.accounts import dev_accounts
from hydra_node.devnet.chains import DEV_MNEMONIC, ChainSpec, command, launch

pytestmark = pytest.mark.slow

ETHER = 10**18
DEVELOPERS = [Account.from_key(account.key) for account in dev_accounts(DEV_MNEMONIC, 6)]
SINK = Web3.to_checksum_address("0x1111111111111111111111111111111111111111")


@dataclass
class Server:
    process: subprocess.Popen[bytes]
    url: str
    log: Path

    @property
    def web3(self) -> Web3:
        return Web3(HTTPProvider(self.url, request_kwargs={"proxies": {"http": "", "https": ""}}))

    def raw(self, method: str, *params: Any) -> Any:
        return self.web3.provider.make_request(method, list(params))  # type: ignore[arg-type]  # evm_* are not named there


@contextmanager
def serving(**options: Any) -> Iterator[Server]:
    with TemporaryDirectory() as folder, launch(ChainSpec("embedded", **options), Path(folder, "log")) as chain:
        yield Server(chain.child.process, chain.rpc_url, Path(folder, "log"))


@pytest.fixture(scope="module")
def server() -> Iterator[Server]:
    with serving(block_time=0) as running:
        yield running


@pytest.fixture
def web3(server: Server) -> Web3:
    return server.web3


def fields(web3: Web3, sender: LocalAccount, **extra: Any) -> dict[str, Any]:
    return {
        "type": 2,
        "chainId": web3.eth.chain_id,
        "nonce": web3.eth.get_transaction_count(sender.address, "pending"),
        "gas": 21_000,
        "maxFeePerGas": 3 * 10**9,
        "maxPriorityFeePerGas": 10**9,
        "to": SINK,
        "value": 1,
        **extra,
    }


def send(web3: Web3, sender: LocalAccount, **extra: Any) -> Any:
    signed = sender.sign_transaction(fields(web3, sender, **extra))
    return web3.eth.wait_for_transaction_receipt(
        web3.eth.send_raw_transaction(signed.raw_transaction), timeout=20, poll_latency=0.02
    )


@pytest.fixture(scope="module")
def token(server: Server) -> Any:
    web3, owner = server.web3, DEVELOPERS[0]
    artifact = json.loads((ARTIFACTS / "HydraToken.json").read_text())
    constructor = web3.eth.contract(abi=artifact["abi"], bytecode=artifact["bytecode"]).constructor(
        owner.address, 10**27
    )
    receipt = send(web3, owner, gas=constructor.estimate_gas(), data=constructor.data_in_transaction, to="", value=0)
    assert receipt["status"] == 1
    return web3.eth.contract(receipt["contractAddress"], abi=artifact["abi"])


def test_client_and_chain_metadata(server: Server, web3: Web3) -> None:
    assert web3.eth.chain_id == 1337
    assert web3.net.version == "1337"
    accounts = [account.address for account in dev_accounts(DEV_MNEMONIC, 10)]
    assert accounts[0] == DEVELOPERS[0].address
    assert web3.eth.get_balance(accounts[9]) == 10**6 * ETHER


def test_a_transfer_moves_the_value_and_costs_its_gas(web3: Web3) -> None:
    alice = DEVELOPERS[1]
    before, sink = web3.eth.get_balance(alice.address), web3.eth.get_balance(SINK)
    receipt = send(web3, alice, value=5)
    assert (receipt["status"], receipt["gasUsed"]) == (1, 21_000)
    assert web3.eth.get_balance(SINK) == sink + 5
    paid = receipt["gasUsed"] * receipt["effectiveGasPrice"]
    assert before - web3.eth.get_balance(alice.address) == 5 + paid
    past = web3.eth.get_balance(alice.address, receipt["blockNumber"] - 1)
    assert past == before


def test_block_and_transaction_queries_are_consistent(web3: Web3) -> None:
    receipt = send(web3, DEVELOPERS[1])
    block = web3.eth.get_block(receipt["blockNumber"], full_transactions=True)
    assert block == web3.eth.get_block(receipt["blockHash"], full_transactions=True)
    shown = block["transactions"][receipt["transactionIndex"]]
    assert shown == web3.eth.get_transaction(receipt["transactionHash"])
    assert shown["from"] == DEVELOPERS[1].address
    assert web3.eth.get_block(receipt["blockNumber"])["transactions"] == [receipt["transactionHash"]]
    assert web3.eth.get_block(block["number"] - 1)["hash"] == block["parentHash"]
    for tag in ("latest", "safe", "finalized", "pending"):
        assert web3.eth.get_block(tag)["number"] == web3.eth.block_number


def test_gas_estimate_is_sufficient(web3: Web3, token: Any) -> None:
    call = token.functions.transfer(SINK, 7)
    gas = call.estimate_gas({"from": DEVELOPERS[0].address})
    receipt = send(web3, DEVELOPERS[0], gas=gas, to=token.address, data=call._encode_transaction_data(), value=0)
    assert receipt["status"] == 1
    assert token.functions.balanceOf(SINK).call() >= 7


@pytest.mark.parametrize("way", ["call", "estimate_gas"])
def test_a_custom_error_arrives_with_its_data(token: Any, way: str) -> None:
    poor = DEVELOPERS[2].address
    with pytest.raises(ContractCustomError) as failure:
        getattr(token.functions.transfer(SINK, 3), way)({"from": poor})
    selector = Web3.keccak(text="ERC20InsufficientBalance(address,uint256,uint256)")[:4].hex()
    data = str(failure.value.data)
    assert data.removeprefix("0x").startswith(selector)
    assert int(data[-64:], 16) == 3


def test_a_failing_transaction_is_mined_with_status_0(web3: Web3, token: Any) -> None:
    payload = token.functions.transfer(SINK, 1)._encode_transaction_data()
    receipt = send(web3, DEVELOPERS[2], gas=100_000, to=token.address, data=payload, value=0)
    assert receipt["status"] == 0
    assert receipt["logs"] == []


def test_logs_are_found_by_address_and_range(web3: Web3, token: Any) -> None:
    sender, other = DEVELOPERS[0], DEVELOPERS[3].address
    receipts = []
    for account, amount in ((other, 1), (SINK, 2), (other, 3)):
        payload = token.functions.transfer(account, amount)._encode_transaction_data()
        receipts.append(send(web3, sender, gas=100_000, to=token.address, data=payload, value=0))
    first, last = receipts[0]["blockNumber"], receipts[-1]["blockNumber"]
    query: Any = {"address": [token.address, SINK], "fromBlock": first, "toBlock": last + 5}
    found = [token.events.Transfer().process_log(log) for log in web3.eth.get_logs(query)]
    assert [log["args"]["value"] for log in found] == [1, 2, 3]
    assert web3.eth.get_logs(query | {"toBlock": first}) == receipts[0]["logs"]
    assert web3.eth.get_logs(query | {"address": [SINK]}) == []
    assert found[0]["logIndex"] == receipts[0]["logs"][0]["logIndex"]


def test_rejected_transactions_use_standard_error_messages(web3: Web3) -> None:
    alice, pauper = DEVELOPERS[1], Account.create()
    receipt = send(web3, alice)
    used = web3.eth.get_transaction(receipt["transactionHash"])["nonce"]
    cases = [
        (alice, {"nonce": used, "value": 9}, "nonce too low"),
        (pauper, {"nonce": 0}, "insufficient funds"),
        (alice, {"gas": 20_999}, "intrinsic gas too low"),
        (alice, {"gas": 10**9}, "exceeds block gas limit"),
        (alice, {"maxFeePerGas": 1, "maxPriorityFeePerGas": 1}, "less than block base fee"),
        (alice, {"chainId": 5}, "invalid chain id"),
    ]
    for sender, change, message in cases:
        signed = sender.sign_transaction(fields(web3, sender, **change))
        with pytest.raises(Web3RPCError, match=message):
            web3.eth.send_raw_transaction(signed.raw_transaction)
    waiting = alice.sign_transaction(fields(web3, alice, nonce=used + 5)).raw_transaction
    web3.eth.send_raw_transaction(waiting)
    with pytest.raises(Web3RPCError, match="already known"):
        web3.eth.send_raw_transaction(waiting)


def test_one_sender_can_have_many_pending_transactions(web3: Web3) -> None:
    bob = DEVELOPERS[4]
    start = web3.eth.get_transaction_count(bob.address)
    hashes = [
        web3.eth.send_raw_transaction(bob.sign_transaction(fields(web3, bob, nonce=nonce)).raw_transaction)
        for nonce in reversed(range(start, start + 10))
    ]
    receipts = [web3.eth.wait_for_transaction_receipt(each, timeout=20, poll_latency=0.02) for each in hashes]
    assert web3.eth.get_transaction_count(bob.address) == start + 10
    assert len({receipt["blockNumber"] for receipt in receipts}) <= 2


@pytest.mark.parametrize(
    ("body", "code"),
    [
        (b"{", -32700),
        (b"[]", -32600),
        (b'{"id":1,"method":"eth_getBalance","params":["0x12"]}', -32602),
        (b'{"id":1,"method":"eth_getBalance","params":[]}', -32602),
        (b'{"id":1,"method":"eth_getBlockByNumber","params":["now",false]}', -32602),
        (b'{"id":1,"method":"eth_sendRawTransaction","params":["0x02c0"]}', -32000),
        (b'{"id":1,"method":"eth_sendRawTransaction","params":["0x"]}', -32000),
        (b'{"id":1,"method":"eth_getLogs","params":[{"topics":[1,2,3,4,5]}]}', -32602),
        (
            b'{"id":1,"method":"eth_call","params":[{"to":"0x1111111111111111111111111111111111111111"},"0xffffff"]}',
            -32000,
        ),
    ],
)
def test_invalid_requests_get_specific_errors(server: Server, body: bytes, code: int) -> None:
    answer = requests.post(server.url, data=body, headers={"Content-Type": "application/json"}, timeout=10).json()
    assert answer["error"]["code"] == code, answer
    assert "internal" not in answer["error"]["message"]


def test_foreign_origins_are_forbidden(server: Server) -> None:
    body: Any = {"jsonrpc": "2.0", "id": 1, "method": "eth_chainId", "params": []}
    foreign = requests.post(server.url, json=body, headers={"Origin": "https://example.org"}, timeout=10)
    assert foreign.status_code == 403
    for own in ("http://localhost:8000", "chrome-extension://nkbihfbeogaeaoehlefnkodbefgpgknn"):
        answer = requests.post(server.url, json=body, headers={"Origin": own}, timeout=10)
        assert answer.headers["Access-Control-Allow-Origin"] == own


def test_two_processes_share_the_chain(server: Server, web3: Web3) -> None:
    program = (
        "import sys; from web3 import Web3, HTTPProvider; from eth_account import Account\n"
        "web3 = Web3(HTTPProvider(sys.argv[1])); me = Account.from_key(sys.stdin.read())\n"
        "fields = dict(chainId=1337, nonce=0, gas=21000, gasPrice=10**9 + 7, to=sys.argv[2], value=123)\n"
        "print(web3.eth.send_raw_transaction(me.sign_transaction(fields).raw_transaction).to_0x_hex())\n"
    )
    newcomer = Account.create()
    send(web3, DEVELOPERS[1], to=newcomer.address, value=ETHER)
    done = subprocess.run(
        [sys.executable, "-c", program, server.url, SINK],
        input=newcomer.key.hex(),
        capture_output=True,
        text=True,
        timeout=60,
        check=True,
    )
    receipt = web3.eth.wait_for_transaction_receipt(done.stdout.strip(), timeout=20)
    assert receipt["from"] == newcomer.address
    assert web3.eth.get_transaction(receipt["transactionHash"])["value"] == 123


def test_time_can_be_advanced(server: Server, web3: Web3) -> None:
    before = web3.eth.get_block("latest")["timestamp"]
    assert server.raw("evm_increaseTime", 5000)["result"] >= 5000
    server.raw("evm_mine")
    after = web3.eth.get_block("latest")["timestamp"]
    assert after >= before + 5000


def test_fees_are_low_and_stable(web3: Web3) -> None:
    assert {web3.eth.get_block(number)["baseFeePerGas"] for number in range(web3.eth.block_number + 1)} == {7}
    assert web3.eth.gas_price == web3.eth.max_priority_fee + 7


def test_the_chain_signs_for_nobody(server: Server) -> None:
    call = {"from": DEVELOPERS[0].address, "to": SINK, "value": hex(5)}
    assert "does not exist" in server.raw("eth_sendTransaction", call)["error"]["message"]


def test_interval_mining_follows_the_clock() -> None:
    with serving(block_time=1) as running:
        web3 = running.web3
        first = send(web3, DEVELOPERS[0])
        deadline = time.monotonic() + 30
        while web3.eth.block_number < first["blockNumber"] + 2:
            assert time.monotonic() < deadline
            time.sleep(0.05)
        times = [web3.eth.get_block(number)["timestamp"] for number in range(web3.eth.block_number + 1)]
        assert all(later > earlier for earlier, later in itertools.pairwise(times))
        assert times[-1] <= time.time()


def test_mined_blocks_survive_sigkill(tmp_path: Path) -> None:
    with serving(block_time=0, data=tmp_path) as running:
        receipt = send(running.web3, DEVELOPERS[0], value=42)
        os.kill(running.process.pid, signal.SIGKILL)
        running.process.wait(20)
    with serving(block_time=0, data=tmp_path) as running:
        again = running.web3.eth.get_transaction_receipt(receipt["transactionHash"])
        assert again["blockHash"] == receipt["blockHash"]
        assert running.web3.eth.get_balance(SINK) == 42
        assert send(running.web3, DEVELOPERS[0])["status"] == 1


def test_graceful_shutdown(tmp_path: Path) -> None:
    for number in (signal.SIGTERM, signal.SIGINT):
        with serving(data=tmp_path) as running:
            running.process.send_signal(number)
            assert running.process.wait(20) == 0
            assert running.log.read_text() == ""


def refused(*options: str, mnemonic: str = DEV_MNEMONIC) -> str:
    chain = command(ChainSpec("embedded", mnemonic=mnemonic))
    environment = os.environ | chain.environment
    done = subprocess.run(
        [*chain.arguments, *options], env=environment, capture_output=True, text=True, timeout=60, check=False
    )
    assert done.returncode == 2
    assert done.stdout == ""
    return done.stderr


def test_startup_errors_print_one_line_and_exit_2(tmp_path: Path, server: Server) -> None:
    data = tmp_path / "data"
    with serving(data=data):
        locked = refused("--data", str(data))
    assert "database is locked" in locked
    taken = refused("--port", server.url.rpartition(":")[2])
    assert "already in use" in taken
    other = refused("--data", str(data), "--chain-id", "5")
    assert "chain id 5" in other
    words = refused(mnemonic="not a phrase")
    assert "mnemonic" in words
    for message in (locked, taken, other, words):
        assert len(message.strip().splitlines()) == 1
        assert message.startswith("error: ")
