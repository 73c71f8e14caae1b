"""The deploy, fund and inspect scripts."""

import json
import shutil

import pytest
from brownie import BlockhashBeacon, HydraToken, StakeManager, chain, web3
from world import HYDRA, PARAMETERS

from scripts import deploy as script
from scripts.deploy import PLAN, DeploymentError, complete, deploy, load_record, pending_path, place_contracts
from scripts.fund import fund, read_recipients
from scripts.fund import main as fund_main
from scripts.inspect_deployment import examine
from scripts.inspect_deployment import main as inspect_main

NAMES = [step["contract"] for step in PLAN["deployments"]]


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


def rename(path, name, address):
    """Have the file name another address for a contract."""
    record = json.loads(path.read_text())
    record["addresses"][name] = address
    path.write_text(json.dumps(record))


def cut_short(monkeypatch, deployer, *, recorded):
    """End the run at the first contract that it creates, before or after that is recorded."""
    save, nonce = script.save_record, deployer.nonce

    def crash(path, record):
        created = deployer.nonce > nonce
        if recorded or not created:
            save(path, record)
        if created:
            raise CutShort

    monkeypatch.setattr(script, "save_record", crash)


def test_interrupted_runs_create_no_contract_twice(accounts, path, monkeypatch):
    start, block = accounts[0].nonce, web3.eth.block_number
    for count, recorded in enumerate((False, True, False, False), start=1):
        with monkeypatch.context() as patch, pytest.raises(CutShort):
            cut_short(patch, accounts[0], recorded=recorded)
            deploy(accounts[0], PARAMETERS, path)
        assert accounts[0].nonce == start + count
        assert pending_path(path).exists()
    contracts = deploy(accounts[0], PARAMETERS, path)
    created = [accounts[0].get_deployment_address(start + number) for number in range(len(NAMES))]
    assert (
        addresses(path) == {name: contracts[name].address for name in NAMES} == dict(zip(NAMES, created, strict=True))
    )
    assert accounts[0].nonce == start + len(NAMES) + len(PLAN["grants"]) + len(PLAN["renounce"])
    assert json.loads(path.read_text())["block"] == block
    assert sorted(each.name for each in path.parent.iterdir()) == [path.name]
    assert examine(path).mismatches == []


def note_pending(path, deployer, nonce, name="HydraToken"):
    """What a run leaves that was cut short around the sending of transaction `nonce`."""
    address = str(deployer.get_deployment_address(nonce))
    place = {"contract": name, "address": address, "sender": deployer.address, "nonce": nonce}
    pending_path(path).write_text(json.dumps({**place, "chain_id": chain.id, "block": web3.eth.block_number}))
    return address


@pytest.mark.parametrize("sent", [False, True], ids=["never sent", "created another token"])
def test_a_pending_creation_without_the_contract_is_repeated(accounts, path, monkeypatch, sent):
    noted = note_pending(path, accounts[0], accounts[0].nonce)
    if sent:
        HydraToken.deploy(accounts[0], 5 * HYDRA, {"from": accounts[0]})
    cut_short(monkeypatch, accounts[0], recorded=True)
    with pytest.raises(CutShort):
        deploy(accounts[0], PARAMETERS, path)
    assert (addresses(path)["HydraToken"] != noted) == sent


def test_a_creation_that_waits_to_be_mined_is_not_sent_again(accounts, path, monkeypatch):
    nonce = accounts[0].nonce
    note_pending(path, accounts[0], nonce)
    counts = {"latest": nonce, "pending": nonce + 1}
    monkeypatch.setattr(web3.eth, "get_transaction_count", lambda _, block="latest": counts[block])
    with pytest.raises(DeploymentError, match=f"transaction {nonce} of .* is not mined yet; run again"):
        deploy(accounts[0], PARAMETERS, path)
    assert not path.exists()


def test_a_pending_file_of_another_chain_is_passed_over(accounts, path):
    note_pending(path, accounts[0], 0)
    pending = json.loads(pending_path(path).read_text())
    pending_path(path).write_text(json.dumps({**pending, "chain_id": 1, "block": 0}))
    assert load_record(path)["block"] == web3.eth.block_number


def refused(path, deployer, parameters, pattern):
    """The deployment is refused and nothing is sent."""
    nonce = deployer.nonce
    with pytest.raises(DeploymentError, match=pattern):
        deploy(deployer, parameters, path)
    assert deployer.nonce == nonce


def test_code_that_differs_in_one_instruction_is_refused(accounts, copied, monkeypatch):
    code = bytearray(web3.eth.get_code(addresses(copied)["JobEscrow"]))
    code[len(code) // 2] ^= 1
    read = web3.eth.get_code
    monkeypatch.setattr(
        web3.eth, "get_code", lambda at: bytes(code) if at == addresses(copied)["JobEscrow"] else read(at)
    )
    refused(copied, accounts[0], PARAMETERS, "JobEscrow at .* does not match this checkout's bytecode")


def test_another_address_in_the_constructor_is_refused(accounts, copied):
    """The code is right and works with another token."""
    other = StakeManager.deploy(accounts[9], 1, 0, 0, accounts[0], accounts[0], {"from": accounts[0]}).address
    rename(copied, "StakeManager", other)
    message = f"StakeManager at {other} was deployed with token {accounts[9].address}"
    refused(copied, accounts[0], PARAMETERS, message)
    assert message in "".join(examine(copied).mismatches)


@pytest.mark.parametrize("parameter", ["supply", "thawSeconds", "appealSeconds"])
def test_another_parameter_is_refused(accounts, copied, parameter):
    refused(copied, accounts[0], {**PARAMETERS, parameter: 1}, "was deployed with .* the plan's")


def test_a_file_without_a_contract_that_others_use_is_refused(accounts, copied):
    record = json.loads(copied.read_text())
    del record["addresses"]["StakeManager"]
    copied.write_text(json.dumps(record))
    refused(copied, accounts[0], PARAMETERS, " at .* was deployed for a StakeManager that .* does not list")


def test_a_damaged_file_is_refused(accounts, path):
    for text in ("", "[]", '{"chain_id": 1}'):
        path.write_text(text)
        refused(path, accounts[0], PARAMETERS, "is corrupt")


def test_invalid_parameters_are_refused(accounts, path):
    refused(path, accounts[0], {"apealSeconds": 1}, "unknown parameter 'apealSeconds'")
    refused(path, accounts[0], {"profile": "mainnet"}, "unknown profile")
    refused(path, accounts[0], {"beacon": accounts[9].address}, "expected an IBeacon")


def test_a_file_of_another_or_a_reset_chain_is_refused(accounts, path):
    for chain_id, message in ((chain.id, "chain was reset"), (1, "for chain 1")):
        record = {"chain_id": chain_id, "block": 0, "addresses": {"HydraToken": accounts[9].address}}
        path.write_text(json.dumps(record))
        refused(path, accounts[0], PARAMETERS, message)


def test_finished_contracts_cannot_be_wired_to_others(accounts, copied):
    record = json.loads(copied.read_text())
    del record["addresses"]["Settlements"]
    copied.write_text(json.dumps(record))
    refused(copied, accounts[0], PARAMETERS, "JobEscrow at .* was wired to other contracts")


def test_the_default_profile_follows_the_chain_and_a_rerun_sends_nothing(
    accounts, finished, monkeypatch, tmp_path, capsys
):
    monkeypatch.setattr(script, "ROOT", tmp_path)
    (tmp_path / "deployments").mkdir()
    shutil.copy(finished, tmp_path / "deployments" / f"{chain.id}.json")
    nonce = accounts[0].nonce
    with pytest.raises(DeploymentError, match=f"minValidatorStake {1000 * HYDRA}, expected the plan's {HYDRA};"):
        script.main()
    assert "warning" not in capsys.readouterr().out
    monkeypatch.setattr(script, "LOCAL_CHAINS", set())
    script.main()
    assert "block producers can choose committees" in capsys.readouterr().out
    assert accounts[0].nonce == nonce


# ---- fund


def recipients(tmp_path, listed):
    file = tmp_path / "recipients.json"
    file.write_text(json.dumps(listed))
    return file


def test_funding_twice_sends_once(accounts, finished, tmp_path, capsys):
    token = HydraToken.at(addresses(finished)["HydraToken"])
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
    token = HydraToken.at(addresses(finished)["HydraToken"])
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


def test_a_finished_deployment_has_the_planned_roles_and_no_admin(accounts, finished, capsys):
    nonce = accounts[0].nonce
    inspect_main(str(finished))
    lines = capsys.readouterr().out.splitlines()
    for name, address in addresses(finished).items():
        assert f"{name:20} {address} verified" in lines
    assert f"    {'CONTROLLER_ROLE':20} Committees, TrainingRegistry" in lines
    assert f"    {'collateralPercent':20} 100" in lines
    assert lines.count(f"    {'DEFAULT_ADMIN_ROLE':20} nobody") == len(PLAN["renounce"])
    assert f"{'token supply':20} 1000000000 of 1000000000 HYDRA, the rest is burned" in lines
    assert f"{'jobs':20} 0" in lines
    assert f"{'validators':20} 3 with 6000 HYDRA of matured stake" in lines
    assert lines[-1].endswith("deployment matches the plan")
    assert accounts[0].nonce == nonce


def test_inspection_reports_missing_and_extra_roles_and_an_external_beacon(accounts, path, capsys):
    admin = {"from": accounts[0]}
    beacon = BlockhashBeacon.deploy(admin).address
    record, contracts = place_contracts(accounts[0], complete({"beacon": beacon}, accounts[0].address), path)
    assert contracts["Committees"].beacon() == beacon
    assert "BlockhashBeacon" not in addresses(path)
    with pytest.raises(SystemExit, match=f" {len(PLAN['grants']) + len(PLAN['renounce'])} mismatches found"):
        inspect_main(str(path))
    assert f"    {'beacon':20} {beacon}" in capsys.readouterr().out

    stakes = contracts["StakeManager"]
    stakes.grantRole(stakes.CONTROLLER_ROLE(), accounts[5], admin)
    stakes.grantRole(stakes.GUARDIAN_ROLE(), accounts[6], admin)
    stakes.grantRole(stakes.CONTROLLER_ROLE(), accounts[7], admin)
    stakes.revokeRole(stakes.CONTROLLER_ROLE(), accounts[7], admin)
    del record["addresses"][NAMES[-1]]
    path.write_text(json.dumps(record))
    found = "\n".join(examine(path).mismatches)
    assert f"CONTROLLER_ROLE of StakeManager is granted to {accounts[5].address}, which is not in the plan" in found
    assert "there are several guardians" in found
    assert f"the file lists no {NAMES[-1]}" in found
    assert accounts[7].address not in found


def test_a_missing_file_is_named(path):
    with pytest.raises(DeploymentError, match="there is no deployment file"):
        inspect_main(str(path))
