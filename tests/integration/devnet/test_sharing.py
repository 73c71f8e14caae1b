"""A shared devnet on each chain backend: what its proxy refuses, and `invite` and `join`."""

import json
from collections.abc import Iterator
from dataclasses import replace
from pathlib import Path
from typing import Any
from urllib.parse import urlsplit

import pytest
import requests
from eth_account import Account

from hydra_node.chain.contracts.client import ChainClient
from hydra_node.chain.rpc import hosted
from hydra_node.chain.rpc.client import Rpc
from hydra_node.chain.rpc.errors import RpcError
from hydra_node.chain.rpc.pinning import PinnedAdapter
from hydra_node.chain.wallet.keystore import Wallet
from hydra_node.devnet import faucet, jsonrpc, proxy
from hydra_node.devnet.accounts import dev_accounts
from hydra_node.devnet.chains import DEV_MNEMONIC, PROGRAMS
from hydra_node.roles.participant.join_link import JoinLink
from tests.support.commands import run_in

pytestmark = pytest.mark.slow
UNSAFE = (
    *("evm_mine", "EVM_MINE", "hardhat_mine", "miner_stop", "evm_snapshot", "evm_revert", "debug_traceTransaction"),
    *("evm_increaseTime", "evm_setNextBlockTimestamp", "evm_setTime", "anvil_setBalance", "evm_setAccountBalance"),
    *("eth_accounts", "eth_sendTransaction", "eth_sendUnsignedTransaction", "eth_sign", "personal_unlockAccount"),
    "anvil_impersonateAccount",
)


@pytest.fixture(scope="module", params=PROGRAMS)
def link(request: pytest.FixtureRequest, tmp_path_factory: pytest.TempPathFactory) -> Iterator[JoinLink]:
    home = tmp_path_factory.mktemp("operator")
    try:
        up = run_in(
            home, "devnet", "up", "--bare", "--chain", request.param, "--port", "0", "--share", "127.0.0.1", timeout=180
        )
        if "is not installed" in up.stderr:
            pytest.skip(up.stderr)
        assert up.returncode == 0, up.stderr
        yield JoinLink.parse(run_in(home, "invite").stdout)
    finally:
        run_in(home, "devnet", "down")


def post(link: JoinLink, **request: Any) -> requests.Response:
    url = urlsplit(link.rpc)
    with requests.Session() as session:
        session.trust_env = False
        session.mount("https://", PinnedAdapter(url.hostname, url.port, hosted.key_in(link.rpc), 1))
        return session.post(f"https://{url.hostname}:{url.port}", **request)


def call(method: str, *params: object) -> dict[str, object]:
    return {"jsonrpc": "2.0", "id": 1, "method": method, "params": params}


@pytest.mark.smoke
def test_unsafe_methods_are_refused_alone_and_in_batches(link: JoinLink) -> None:
    for method in UNSAFE:
        assert post(link, json=call(method)).json()["error"]["code"] == -32601
        assert post(link, json=[call("eth_chainId"), call(method)]).json()["error"]["code"] == -32600


def test_requests_are_bounded(link: JoinLink) -> None:
    rpc = Rpc(link.rpc)
    assert post(link, data=b" " * (jsonrpc.MAX_BODY_BYTES + 1)).status_code == 413
    assert post(link, json=call("eth_chainId"), headers={"Origin": "https://a.example"}).status_code == 403
    for last in ("latest", hex(10**6)):
        with pytest.raises(RpcError, match="invalid params"):
            rpc.request(
                "eth_getLogs", {"address": [link.deployment.address("JobEscrow")], "fromBlock": "0x0", "toBlock": last}
            )
    supply = {"to": link.deployment.address("HydraToken"), "data": "0x18160ddd", "gas": "0x1"}
    assert int(rpc.request("eth_call", supply, "latest"), 16) > 0, "the client does not choose the gas"
    with pytest.raises(RpcError, match="invalid params"):
        rpc.request("eth_call", supply, "latest", {"state": "override"})
    with pytest.raises(RpcError, match="bytes of data"):
        rpc.request("eth_call", supply | {"data": "0x" + "00" * (proxy.MAX_CALL_BYTES + 1)}, "latest")


def refusal(link: JoinLink, method: str, parameter: object) -> str:
    return post(link, json=call(method, parameter), timeout=20).json()["error"]["message"]


@pytest.mark.smoke
def test_a_client_cannot_run_code_that_would_stop_the_chain(link: JoinLink) -> None:
    eve = Account.create()
    blake2_rounds = {"to": f"0x{9:040x}", "data": f"0x{20_000_000:08x}" + "00" * 209}
    endless_constructor = {"data": "0x5b600056"}
    common = {"gas": 25_000_000, "nonce": 0, "chainId": 1337}
    dynamic_fee = {"maxFeePerGas": 10**10, "maxPriorityFeePerGas": 1}
    for code in (blake2_rounds, endless_constructor):
        for fee in ({"gasPrice": 10**10}, {"gasPrice": 10**10, "accessList": []}, dynamic_fee):
            raw = eve.sign_transaction({**code, **common, **fee}).raw_transaction.to_0x_hex()
            assert "only Hydra's contracts" in refusal(link, "eth_sendRawTransaction", raw)
        for method in ("eth_call", "eth_estimateGas"):
            for fields in (code, code | {"data": "0x", "input": code["data"]}):
                assert "only Hydra's contracts" in refusal(link, method, fields)
    assert "types 0, 1 and 2" in refusal(link, "eth_sendRawTransaction", "0x04c0")
    for raw in ("0x", "0x02", "0xc0", "0x0280", "0xc6c0c0c0c0c0c0", "0xf9ffff"):
        assert "malformed" in refusal(link, "eth_sendRawTransaction", raw)
    assert int(Rpc(link.rpc).request("eth_estimateGas", {"from": eve.address, "to": eve.address}), 16) >= 21_000


def test_well_known_keys_own_nothing(link: JoinLink) -> None:
    client = ChainClient(Rpc(link.rpc), link.deployment)
    for account in dev_accounts(DEV_MNEMONIC, 10):
        assert client.token.balance_of(account.address) == client.rpc.w3.eth.get_balance(account.address) == 0


def test_a_false_deployment_is_rejected(link: JoinLink, tmp_path: Path) -> None:
    assert link.deployment.origin is not None
    origin = link.deployment.origin.replace(factory=Wallet.create().address)
    false = link.deployment.replace(origin=origin)
    assert run_in(tmp_path, "join", replace(link, deployment=false).encode(), "--yes").returncode == 2
    assert list(tmp_path.iterdir()) == []


def test_join_funds_once_and_overwrites_nothing_unasked(link: JoinLink, tmp_path: Path) -> None:
    join, config = ("join", link.encode(), "--yes", "--json"), tmp_path / "config.toml"
    first = json.loads(run_in(tmp_path, *join).stdout)
    assert (first["tokens_wei"], first["gas_wei"]) == (faucet.TOKENS, 10**18)
    assert JoinLink.parse(run_in(tmp_path, "invite").stdout) == link
    assert first["address"] in run_in(tmp_path, "wallet", "list", "--json").stdout
    config.write_text(own := config.read_text().replace(link.rpc, "https://rpc.example"))
    assert "--replace" in run_in(tmp_path, *join).stderr and config.read_text() == own
    assert json.loads(run_in(tmp_path, *join, "--replace").stdout) == first
    assert "100 HYDRA staked" in run_in(tmp_path, "stake", "100 HYDRA", "--role", "trainer", "--yes").stdout
    for _ in range(faucet.MAX_PER_HOST - 1):
        Rpc(link.rpc).request(faucet.METHOD, Wallet.create().address)
    with pytest.raises(RpcError, match="for each machine"):
        Rpc(link.rpc).request(faucet.METHOD, Wallet.create().address)
    refused = run_in(tmp_path, *join, "--wallet", "late")
    assert (refused.returncode, refused.stdout) == (2, "")
    assert "for each machine" in refused.stderr and "hydra-node devnet fund 0x" in refused.stderr
