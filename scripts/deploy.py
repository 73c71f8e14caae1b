"""Brownie script that deploys the contracts according to `plan.json` and writes the deployment file.

    brownie run scripts/deploy.py main [PARAMETERS [DEPLOYMENT]] --network hydra

PARAMETERS is a JSON file that selects a profile and overrides its values, such as
{"profile": "testnet", "appeal_seconds": 600}. The profile defaults to "devnet" on a local chain and to "public"
elsewhere. DEPLOYMENT defaults to deployments/CHAIN_ID.json in the checkout. It is written as soon as the factory
exists, from which all addresses follow, so a second run completes an interrupted one.

The deployer is the chain's first account, or the keystore file $HYDRA_KEYSTORE with the password in the file
$HYDRA_PASSWORD_FILE.
"""

import json
import os
import sys
import tomllib
from pathlib import Path
from typing import Any

from brownie import Contract, accounts, chain, project, web3

# Brownie has an environment of its own, in which Hydra is not installed.
sys.path.append(str(Path(__file__).resolve().parent.parent / "node"))

from hydra_node.chain.abi import artifacts
from hydra_node.chain.contracts import plan
from hydra_node.chain.finality import LOCAL_CHAINS
from hydra_node.errors import HydraError
from hydra_node.system.filesystem import write_private

ROOT = Path(__file__).resolve().parent.parent


class DeploymentError(HydraError):
    """The deployment cannot proceed."""


def contract_at(name: str, address: str) -> Any:
    """Return a deployed contract. Raises `DeploymentError`."""
    if not web3.eth.get_code(address):
        raise DeploymentError(f"there is no {name} at {address}", remedy="if the chain was reset, deploy to a new file")
    return Contract.from_abi(name, address, artifacts.load(name).abi, persist=False)


def default_path() -> Path:
    """Return the deployment file of the connected chain."""
    return ROOT / "deployments" / f"{chain.id}.json"


def read_record(path: Path) -> dict[str, Any]:
    """Read a deployment file, and check that this checkout's code creates its addresses. Raises `HydraError`."""
    try:
        record: dict[str, Any] = json.loads(path.read_text(encoding="utf-8"))
        chain_id, addresses, origin = record["chain_id"], record["addresses"], record["origin"]
        expected = plan.addresses_of(origin["factory"], plan.parse_values(origin["parameters"]))
    except FileNotFoundError:
        raise DeploymentError(f"there is no deployment file {path}", remedy="deploy first") from None
    except ValueError, TypeError, KeyError, AttributeError:
        raise DeploymentError(f"the deployment file {path} is corrupt", remedy="restore it") from None
    if chain_id != chain.id:
        raise DeploymentError(f"{path} is for chain {chain_id}", expected=f"chain {chain.id}")
    if addresses != expected:
        raise DeploymentError(f"this checkout's code did not create the contracts of {path}", remedy="use its release")
    return record


def confirm(sent: list[Any]) -> None:
    """Wait for transactions that were sent together."""
    for tx in sent:
        tx.wait(1)
        if tx.status != 1:
            raise DeploymentError(f"{tx.fn_name} was reverted in {tx.txid}: {tx.revert_msg}")


def deploy(sender: Any, given: dict[str, Any], path: Path) -> dict[str, Any]:
    """Create and connect the contracts that are missing, and return all by name. Raises `HydraError`."""
    overrides = dict(given)
    profile = overrides.pop("profile", plan.Profile.DEVNET if chain.id in LOCAL_CHAINS else plan.Profile.PUBLIC)
    parameters = plan.Parameters(profile, **overrides)
    decimals = contract_at(plan.TOKEN, parameters.token).decimals() if parameters.token else plan.DECIMALS
    values = parameters.values(sender.address, int(decimals))
    if not path.exists():
        begin(sender, values, path)
    record = read_record(path)
    if record["origin"]["parameters"] != values:
        raise DeploymentError(f"{path} was deployed with other parameters", remedy="deploy to a new file")

    factory = contract_at("Factory", record["origin"]["factory"])
    planned = plan.contracts_of(factory.address, values)
    at_once = {"from": sender, "required_confs": 0}
    confirm([factory.create(each.code, at_once) for each in planned if not web3.eth.get_code(each.address)])
    contracts = {name: contract_at(name, address) for name, address in record["addresses"].items()}
    sent = []
    for each in planned:
        if each.controllers and not contracts[each.name].controllers():
            sent.append(contracts[each.name].setControllers([contracts[name] for name in each.controllers], at_once))
    confirm(sent)
    return contracts


def begin(sender: Any, values: plan.Values, path: Path) -> None:
    """Create a factory and write the deployment file."""
    factory = project.get_loaded_projects()[0].Factory.deploy({"from": sender})
    record = {
        "chain_id": chain.id,
        "block": factory.tx.block_number,
        "addresses": plan.addresses_of(factory.address, values),
        "origin": {"factory": factory.address, "parameters": values},
        "release": tomllib.loads((Path(__file__).parents[1] / "pyproject.toml").read_text("utf-8"))["project"][
            "version"
        ],
    }
    path.parent.mkdir(parents=True, exist_ok=True)
    write_private(path, json.dumps(record, indent=2).encode())


def deployer() -> Any:
    keystore = os.environ.get("HYDRA_KEYSTORE")
    if keystore is None:
        return accounts[0]
    password = Path(os.environ["HYDRA_PASSWORD_FILE"]).read_text(encoding="utf-8").rstrip("\n")
    return accounts.load(keystore, password=password)


def main(parameters: str | None = None, deployment: str | None = None) -> None:
    """Entry point of `brownie run`."""
    path = Path(deployment) if deployment else default_path()
    contracts = deploy(deployer(), json.loads(Path(parameters).read_text(encoding="utf-8")) if parameters else {}, path)
    print(f"deployment file {path}")
    for name, contract in contracts.items():
        print(f"{name:20} {contract.address}")
