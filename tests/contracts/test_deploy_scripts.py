"""The deploy, fund and inspect scripts."""

import json
import shutil

import pytest
from brownie import chain
from world import HYDRA, PARAMETERS

from hydra_node.errors import HydraError
from scripts import deploy as script
from scripts.deploy import DeploymentError, contract_at, deploy
from scripts.fund import fund, read_recipients
from scripts.fund import main as fund_main
from scripts.inspect_deployment import main as inspect_main


class CutShort(Exception):
    """The seeded crash."""


@pytest.fixture
def path(tmp_path):
    return tmp_path / "deployment.json"


@pytest.fixture
def copied(finished, path):
    """The finished deployment's file, to be changed."""
    return shutil.copy(finished, path)


def addresses(path):
    return json.loads(path.read_text())["addresses"]


def test_a_rerun_completes_an_interrupted_deployment_and_inspection_finds_an_extra_controller(
    accounts, path, monkeypatch
):
    confirm = script.confirm

    def crash(sent):
        confirm(sent)
        raise CutShort

    with monkeypatch.context() as patch, pytest.raises(CutShort):
        patch.setattr(script, "confirm", crash)
        deploy(accounts[0], {}, path)
    with pytest.raises(DeploymentError, match="StakeManager has the wrong controllers"):
        inspect_main(str(path))
    controllers = [addresses(path)["Settlements"], accounts[5]]
    contract_at("TrainingRegistry", addresses(path)["TrainingRegistry"]).setControllers(
        controllers, {"from": accounts[0]}
    )
    nonce = accounts[0].nonce
    deploy(accounts[0], {}, path)
    assert accounts[0].nonce == nonce + 5  # for the controllers of the other contracts
    with pytest.raises(DeploymentError, match="TrainingRegistry has the wrong controllers"):
        inspect_main(str(path))


def refused(path, deployer, parameters, pattern):
    """The deployment is refused and nothing is sent."""
    nonce = deployer.nonce
    with pytest.raises(HydraError, match=pattern):
        deploy(deployer, parameters, path)
    assert deployer.nonce == nonce


def test_a_file_with_other_parameters_contracts_or_chain_is_refused(accounts, copied):
    refused(copied, accounts[0], {**PARAMETERS, "unbond_seconds": 1}, "other parameters")
    record = json.loads(copied.read_text())
    others = record["addresses"] | {"StakeManager": accounts[9].address}
    for change, message in (({"addresses": others}, "did not create"), ({"chain_id": 1}, "for chain 1")):
        copied.write_text(json.dumps(record | change))
        refused(copied, accounts[0], PARAMETERS, message)


def test_a_damaged_file_is_refused(accounts, path):
    for text in ("", "[]", '{"chain_id": 1}'):
        path.write_text(text)
        refused(path, accounts[0], PARAMETERS, "is corrupt")


def test_invalid_parameters_are_refused(accounts, path):
    refused(path, accounts[0], {"apeal_seconds": 1}, "unknown parameter 'apeal_seconds'")
    refused(path, accounts[0], {"profile": "mainnet"}, "unknown profile")
    refused(path, accounts[0], {"token": accounts[9].address}, "there is no HydraToken")


def test_the_default_profile_follows_the_chain_and_a_rerun_sends_nothing(accounts, finished, monkeypatch, tmp_path):
    monkeypatch.setattr(script, "ROOT", tmp_path)
    (tmp_path / "deployments").mkdir()
    shutil.copy(finished, tmp_path / "deployments" / f"{chain.id}.json")
    nonce = accounts[0].nonce
    file = tmp_path / "parameters.json"
    file.write_text(json.dumps({"drand_key": ""}))
    with pytest.raises(DeploymentError, match="other parameters"):
        script.main(str(file))
    monkeypatch.setattr(script, "LOCAL_CHAINS", set())
    script.main(str(file))
    assert accounts[0].nonce == nonce


# ---- fund


def recipients(tmp_path, listed):
    file = tmp_path / "recipients.json"
    file.write_text(json.dumps(listed))
    return file


def test_funding_twice_sends_once(accounts, finished, tmp_path, capsys):
    token = contract_at("HydraToken", addresses(finished)["HydraToken"])
    new, rich = accounts.add(), accounts[27]
    file = recipients(tmp_path, {new.address: {"ether": "0.5", "tokens": "100.25"}, rich.address: {"ether": "1"}})
    fund_main(str(file), str(finished))
    assert (new.balance(), token.balanceOf(new)) == (HYDRA // 2, 10025 * HYDRA // 100)
    said = capsys.readouterr().out
    assert f"{new.address} received 0.5 ether and 100.25 tokens" in said
    assert f"{rich.address} has enough" in said
    nonce = accounts[0].nonce
    fund_main(str(file), str(finished))
    assert accounts[0].nonce == nonce
    assert f"{new.address} has enough" in capsys.readouterr().out


def test_funding_sends_only_what_is_missing(accounts, finished, tmp_path):
    token = contract_at("HydraToken", addresses(finished)["HydraToken"])
    token.transfer(accounts[28], 3 * HYDRA, {"from": accounts[0]})
    wanted = read_recipients(recipients(tmp_path, {accounts[28].address.lower(): {"tokens": 10}}))
    assert fund(accounts[0], wanted, finished) == {accounts[28].address: {"tokens": 7 * HYDRA}}
    assert token.balanceOf(accounts[28]) == 10 * HYDRA


def test_funding_that_cannot_be_paid_sends_nothing(accounts, finished, tmp_path):
    nonce = accounts[0].nonce
    too_much = {accounts[27].address: {"tokens": "1"}, accounts[28].address: {"tokens": "1000000000"}}
    with pytest.raises(DeploymentError, match="tokens and 1000000001 are missing"):
        fund(accounts[0], read_recipients(recipients(tmp_path, too_much)), finished)
    herself = {accounts[0].address: {"ether": "100001"}}
    with pytest.raises(DeploymentError, match="cannot top itself up"):
        fund(accounts[0], read_recipients(recipients(tmp_path, herself)), finished)
    assert accounts[0].nonce == nonce


def test_invalid_amounts_are_refused(accounts, tmp_path):
    for amount in ("-1", "x", "NaN", "Infinity", "0.0000000000000000001", "1e999999", None, ""):
        with pytest.raises(DeploymentError, match="expected an amount"):
            read_recipients(recipients(tmp_path, {accounts[1].address: {"ether": amount}}))


def test_invalid_recipients_are_refused(accounts, tmp_path):
    one = accounts[1].address
    for listed in ([], {"0x12": {"ether": "1"}}, {one: {"gold": "1"}}, {one: "1"}, {one: {}, one.lower(): {}}):
        with pytest.raises(DeploymentError):
            read_recipients(recipients(tmp_path, listed))


# ---- inspect


def test_a_finished_deployment_is_verified(accounts, finished, capsys):
    nonce = accounts[0].nonce
    inspect_main(str(finished))
    lines = capsys.readouterr().out.splitlines()
    for name, address in addresses(finished).items():
        assert f"{name:20} {address} verified" in lines
    assert f"{'collateral_percent':20} 100" in lines
    assert lines[-1].endswith("deployment matches the plan")
    assert accounts[0].nonce == nonce


def test_a_missing_file_is_named(path):
    with pytest.raises(DeploymentError, match="there is no deployment file"):
        inspect_main(str(path))
