"""`hydra-node tx`, `transfer` and `deploy`."""

import json
from pathlib import Path

import pytest

from hydra_node import Client, Config, events
from hydra_node.chain.contracts.client import ChainClient
from hydra_node.chain.deployment import Deployment
from tests.support.commands import PASSWORD, Command, client_of

pytestmark = pytest.mark.slow


def test_list(hydra: Command) -> None:
    before = json.loads(hydra("tx", "list", "--json").stdout)["items"]
    assert hydra("stake", "1 HYDRA", "--yes").returncode == 0
    items = json.loads(hydra("tx", "list", "--json").stdout)["items"]
    newest = items[-1]
    assert len(items) > len(before)
    assert (newest["call"], newest["state"], newest["reason"]) == ("StakeManager.stake", "final", "")
    assert newest["hashes"].startswith("0x")
    assert "StakeManager.stake" in hydra("tx", "list").stdout


def test_call_that_fails_in_simulation_sends_nothing(hydra: Command) -> None:
    before = hydra("tx", "list", "--json").stdout
    refused = hydra("unstake", "--role", "validator")
    assert refused.returncode == 2
    assert "unstake AMOUNT --role validator" in refused.stderr
    assert hydra("tx", "list", "--json").stdout == before


def test_mined_transaction_cannot_be_replaced(hydra: Command) -> None:
    assert hydra("stake", "1 HYDRA", "--yes").returncode == 0
    number = json.loads(hydra("tx", "list", "--json").stdout)["items"][-1]["number"]
    done = hydra("tx", "cancel", str(number), "--yes")
    assert done.returncode == 2
    assert f"transaction number {number} is final" in done.stderr


def test_unknown_transaction_is_reported(hydra: Command) -> None:
    assert "no transaction number 4711" in hydra("tx", "cancel", "4711", "--yes").stderr


def test_transfer_to_wallet_name_or_address(hydra: Command) -> None:
    made = json.loads(hydra("wallet", "new", "friend", "--json").stdout.splitlines()[-1])
    assert hydra("transfer", "2 HYDRA", "--to", "friend", "--yes").returncode == 0
    assert hydra("transfer", "0.5 HYDRA", "--to", made["address"], "--yes").returncode == 0
    assert json.loads(hydra("balance", "--wallet", "friend", "--json").stdout)["tokens_wei"] == 25 * 10**17


def test_deploy(hydra: Command, tmp_path: Path) -> None:
    file = str(tmp_path / "chain.json")
    unconfirmed = hydra("deploy", file)
    assert "paying in a new token" in unconfirmed.stdout + unconfirmed.stderr
    done = hydra("deploy", file, "--yes", "--json")
    assert done.returncode == 0, done.stderr
    assert json.loads(done.stdout)["chain_id"] == 1337
    held = json.loads(hydra("balance", "--deployment", file, "--json").stdout)
    assert held["tokens_wei"] == 10**27, "the whole supply"
    assert "choose another path" in hydra("deploy", file, "--yes").stderr


def test_deploy_with_a_profile_overrides_and_an_existing_token(hydra: Command, home: Path, tmp_path: Path) -> None:
    contracts = json.loads(hydra("deploy", str(tmp_path / "first.json"), "--yes", "--json").stdout)["contracts"]
    file, token = tmp_path / "chain.json", contracts["HydraToken"]
    command = ("deploy", str(file), "--yes", "--profile", "public")
    sent = hydra("tx", "list", "--json").stdout
    for option, message in (
        ("--set=apeal_seconds=1", "unknown parameter"),
        ("--set=appeal_seconds=1h", "integer"),
        ("--set=min_window=0", "minWindow"),
        ("--set=appeal_windows=256", "too large"),
        (f"--token={contracts['Voting']}", "ERC-20"),
    ):
        assert message in hydra(*command, option).stderr
    assert hydra("tx", "list", "--json").stdout == sent
    done = hydra(*command, "--set", "appeal_seconds=77", "--token", token)
    assert done.returncode == 0, done.stderr
    client = ChainClient(client_of(home, "me").rpc, Deployment.load(file))
    limits = client.escrow.limits()
    assert (limits.min_window, limits.appeal_seconds, client.escrow.view("token")) == (3600, 77, token)


def test_mistyped_address_is_rejected(hydra: Command) -> None:
    mistyped = "0x9513c50459763A3DAe1025a030c83f61C5Ef2d6F"
    for command in (("transfer", "1 HYDRA", "--yes", "--to", mistyped), ("devnet", "fund", mistyped)):
        done = hydra(*command)
        assert done.returncode == 2
        assert "is not a valid address" in done.stderr
    assert "or an address" in hydra("transfer", "1 HYDRA", "--yes", "--to", mistyped[2:]).stderr


def test_gas_is_sent_once_even_if_the_command_is_interrupted(home: Path, hydra: Command) -> None:
    def interrupt(event: events.Event) -> None:
        if event.kind == "gas_sent":
            raise KeyboardInterrupt

    receiver = "0x" + "12" * 20
    rpc = client_of(home, "me").rpc
    with pytest.raises(KeyboardInterrupt):
        Client(Config(home=home, wallet="me"), password=PASSWORD, on_event=interrupt).transfer("0.01 ETH", receiver)
    command = ("transfer", "0.01eth", "--to", receiver, "--wallet", "me", "--yes")
    assert "0.01 ETH sent" in hydra(*command).stdout
    assert rpc.balance_of(receiver) == 10**16
    assert hydra(*command).returncode == 0
    assert rpc.balance_of(receiver) == 2 * 10**16
    assert "cannot pay" in hydra("transfer", "1000000000 ETH", "--to", receiver, "--wallet", "me").stderr


def test_a_wallet_can_be_emptied(home: Path) -> None:
    client = Client(Config(home=home, wallet="emptied"), password=PASSWORD)
    client.devnet.fund(client.create_wallet(), 7)
    chain = client.session.signer
    receiver = "0x" + "34" * 20
    gas = client.balance().gas_wei
    client.stake(2)
    client.unstake("all")
    for amount in ("all", "all", "all ETH", "all ETH"):
        client.transfer(amount, receiver)
    assert chain.token.balance_of(receiver) == 5 * 10**18 and client.balance().unbonding_wei["trainer"] == 2 * 10**18
    assert chain.rpc.balance_of(receiver) > 0.99 * gas and client.balance().gas_wei < 10**15
    assert {each.state for each in client.transactions()} == {"final"}
