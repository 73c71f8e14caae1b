"""Brownie script that deploys the contracts according to `plan.json` and writes the deployment file.

    brownie run scripts/deploy.py main [PARAMETERS [DEPLOYMENT]] --network hydra

PARAMETERS is a JSON file that selects a profile of `plan.json` and overrides its values, such as
{"profile": "public", "appealSeconds": 43200, "beacon": "0x..."}. The profile defaults to "devnet" on a local chain and
to "public" elsewhere; treasury and guardian default to the deployer.
DEPLOYMENT defaults to deployments/CHAIN_ID.json in the checkout. It is written after every contract, so the script is
resumable and idempotent. Before anything is sent, each recorded contract is verified against this checkout's bytecode
and these parameters.

A temporary file, DEPLOYMENT with the suffix .pending, records the creation in flight. A run interrupted between sending
and recording uses it to recover the contract instead of deploying it twice.

The deployer is the chain's first account, or the keystore file $HYDRA_KEYSTORE with the password in the file
$HYDRA_PASSWORD_FILE.
"""

from __future__ import annotations

import json
import os
from functools import cache
from pathlib import Path
from typing import Any

from brownie import accounts, chain, project, web3
from brownie.convert import to_address, to_uint

ROOT = Path(__file__).resolve().parent.parent
ARTIFACTS = ROOT / "node" / "hydra_node" / "chain" / "artifacts"
PLAN: dict[str, Any] = json.loads((ARTIFACTS / "plan.json").read_text())
ADMIN_ROLE = bytes(32)
LOCAL_CHAINS = {1337, 31337}  # as in hydra_node, which is not installed in brownie's environment
# Getters of constructor arguments, where they differ from the argument's name without its trailing "_".
GETTERS = {"supply": "cap"}


class DeploymentError(Exception):
    """The deployment cannot proceed. The message gives the cause and a remedy."""


def contract_class(name: str) -> Any:
    """Return brownie's `ContractContainer` for a contract."""
    return getattr(project.get_loaded_projects()[0], name)


@cache
def artifact(name: str) -> dict[str, Any]:
    """Load the artifact written by `scripts/compile.js`. Raises `DeploymentError`."""
    path = ARTIFACTS / f"{name}.json"
    if not path.exists():
        raise DeploymentError(f"the plan names {name}, which {ARTIFACTS} does not have; run `make generate`")
    compiled: dict[str, Any] = json.loads(path.read_text())
    return compiled


def complete(given: dict[str, Any], admin: str) -> dict[str, Any]:
    """Return every parameter of the plan: a profile's values with the given overrides. Raises `DeploymentError`."""
    declared, overrides = PLAN["parameters"], dict(given)
    profile = overrides.pop("profile", "devnet" if chain.id in LOCAL_CHAINS else "public")
    if profile not in ("devnet", "public"):
        raise DeploymentError(f"unknown profile {profile!r}; expected devnet or public")
    names = sorted(declared.keys() - {"admin"})
    if unknown := overrides.keys() - names:
        raise DeploymentError(f"unknown parameter {min(unknown)!r}; expected one of {', '.join(names)}")
    return {name: entry.get(profile, admin) for name, entry in declared.items()} | overrides


def planned_steps(parameters: dict[str, Any]) -> list[dict[str, Any]]:
    """Return the plan's steps, with a parameter in place of each contract that an existing one replaces."""
    steps = PLAN["deployments"]
    replaced = {
        step["contract"]: {"parameter": step["replacedBy"]}
        for step in steps
        if parameters.get(step.get("replacedBy", ""))
    }
    return [
        {**step, "args": [replaced.get(argument.get("address"), argument) for argument in step["args"]]}
        for step in steps
        if step["contract"] not in replaced
    ]


# ---- files


def default_path() -> Path:
    """Return the deployment file of the connected chain."""
    return ROOT / "deployments" / f"{chain.id}.json"


def read_record(path: Path) -> dict[str, Any]:
    """Read a deployment file and check its chain ID. Raises `DeploymentError`."""
    try:
        record: dict[str, Any] = json.loads(path.read_text())
        written_for, _, _ = record["chain_id"], int(record["block"]), record["addresses"].keys()
    except FileNotFoundError:
        raise DeploymentError(f"there is no deployment file {path}; deploy first, or pass another path") from None
    except (ValueError, TypeError, KeyError, AttributeError):
        raise DeploymentError(f"the deployment file {path} is corrupt; restore it, or pass another path") from None
    if written_for != chain.id:
        raise DeploymentError(f"{path} is for chain {written_for}, this is chain {chain.id}; pass another path")
    return record


def load_record(path: Path | None) -> dict[str, Any]:
    """Load the deployment, or start a new one at the current block or that of a pending creation."""
    if path is not None and path.exists():
        return read_record(path)
    block = max(chain.height, 0)
    pending = load_pending(path)
    return {"chain_id": chain.id, "block": min(block, pending["block"]) if pending else block, "addresses": {}}


def save_record(path: Path | None, record: dict[str, Any]) -> None:
    """Write the deployment file."""
    if path is not None:
        write_json(path, record)


def write_json(path: Path, value: dict[str, Any]) -> None:
    """Replace the file atomically, syncing its contents first."""
    path.parent.mkdir(parents=True, exist_ok=True)
    partial = path.with_suffix(".partial")
    with partial.open("w") as file:
        file.write(json.dumps(value, indent=2, sort_keys=True) + "\n")
        file.flush()
        os.fsync(file.fileno())
    partial.replace(path)


def pending_path(path: Path) -> Path:
    return path.with_suffix(".pending")


def load_pending(path: Path | None) -> dict[str, Any] | None:
    """Return the creation that a previous run left pending on this chain, if any."""
    if path is None or not pending_path(path).exists():
        return None
    pending: dict[str, Any] = json.loads(pending_path(path).read_text())
    return pending if pending["chain_id"] == chain.id else None


# ---- verification


def runtime_hash(code: bytes, immutables: list[list[int]]) -> str:
    """Return the keccak-256 of runtime code without its trailing metadata and with its immutables zeroed."""
    kept = bytearray(code[: max(len(code) - 2 - int.from_bytes(code[-2:], "big"), 0)])
    for offset in (offset for copies in immutables for offset in copies):
        kept[offset : offset + 32] = bytes(len(kept[offset : offset + 32]))
    return "0x" + bytes(web3.keccak(bytes(kept))).hex()


def verify(name: str, address: str, shown: dict[str, Any]) -> None:
    """Verify that `address` has this checkout's bytecode and that its getters return the given values.

    The code hash excludes immutables. The relevant ones are constructor arguments, which the getters cover.
    Raises `DeploymentError`.
    """
    code = bytes(web3.eth.get_code(address))
    if not code:
        raise DeploymentError(
            f"there is no {name} at {address}; the chain was reset: remove the deployment file, or pass another path"
        )
    runtime = artifact(name)["runtime"]
    found = runtime_hash(code, runtime["immutables"])
    if found != runtime["hash"]:
        raise DeploymentError(
            f"{name} at {address} does not match this checkout's bytecode: expected code with hash {runtime['hash']}, "
            f"found {found}; check out the version that deployed it, or deploy to a new file"
        )
    contract = web3.eth.contract(address=to_address(address), abi=artifact(name)["abi"])
    for getter, expected in shown.items():
        value = contract.functions[getter]().call()
        if value != expected:
            raise DeploymentError(
                f"{name} at {address} was deployed with {getter} {value}, expected the plan's {expected}; "
                "give the parameters and the file of that deployment, or deploy to a new file"
            )


def getter_values(step: dict[str, Any], parameters: dict[str, Any], addresses: dict[str, str]) -> dict[str, Any]:
    """Return a step's known constructor arguments, keyed by the getter that exposes them."""
    entries = artifact(step["contract"])["abi"]
    getters = {entry["name"] for entry in entries if entry["type"] == "function" and not entry["inputs"]}
    inputs = next((entry["inputs"] for entry in entries if entry["type"] == "constructor"), [])
    shown = {}
    for given, argument in zip(inputs, step["args"], strict=True):
        getter = GETTERS.get(given["name"], given["name"].removesuffix("_"))
        names = argument.get("struct", [argument.get("parameter")])
        if getter in getters and (argument.get("address") in addresses or parameters.keys() >= set(names)):
            shown[getter] = typed(given, resolve(argument, parameters, addresses))
    return shown


def typed(entry: dict[str, Any], value: Any) -> Any:
    """Convert the value of an ABI input to the type that its getter returns."""
    if entry["type"] == "tuple":
        return tuple(map(typed, entry["components"], value))
    return str(to_address(str(value))) if entry["type"] == "address" else int(to_uint(value, entry["type"]))


def check_record(sender: Any, parameters: dict[str, Any], record: dict[str, Any]) -> None:
    """Check that the recorded contracts match the plan and that the deployment can still be completed.

    Raises `DeploymentError`.
    """
    addresses: dict[str, str] = record["addresses"]
    recorded = [step for step in planned_steps(parameters) if step["contract"] in addresses]
    for step in recorded:
        name = step["contract"]
        verify(name, addresses[name], getter_values(step, parameters, addresses))
        for used in (argument["address"] for argument in step["args"] if "address" in argument):
            if used not in addresses:
                raise DeploymentError(
                    f"{name} at {addresses[name]} was deployed for a {used} that the deployment file does not list; "
                    "restore the file, or deploy to a new one"
                )
    for grant in PLAN["grants"]:
        if grant["contract"] in addresses and grant["to"] not in addresses:
            require_admin(contract_class(grant["contract"]).at(addresses[grant["contract"]]), sender)


def require_admin(contract: Any, sender: Any) -> None:
    """Check that the sender can still grant roles. Raises `DeploymentError`."""
    if not contract.hasRole(ADMIN_ROLE, sender):
        raise DeploymentError(
            f"{contract._name} at {contract.address} was wired to other contracts or by another account than "
            f"{sender.address}, which is not its admin; deploy to a new file"
        )


# ---- deployment


def resolve(argument: dict[str, Any], parameters: dict[str, Any], addresses: dict[str, str]) -> Any:
    """Resolve a constructor argument of the plan to its value."""
    if "struct" in argument:
        return [parameters[name] for name in argument["struct"]]
    if "address" in argument:
        return addresses[argument["address"]]
    return parameters[argument["parameter"]]


def place_contracts(
    sender: Any, parameters: dict[str, Any], path: Path | None
) -> tuple[dict[str, Any], dict[str, Any]]:
    """Verify the recorded contracts and deploy the missing ones. Return the record and the contracts by name."""
    record = load_record(path)
    check_record(sender, parameters, record)
    addresses: dict[str, str] = record["addresses"]
    contracts = {}
    for step in planned_steps(parameters):
        name = step["contract"]
        if name not in addresses:
            found = find_unrecorded(name, getter_values(step, parameters, addresses), path)
            addresses[name] = found or create(sender, step, parameters, record, path)
            save_record(path, record)
        contracts[name] = contract_class(name).at(addresses[name])
    if path is not None:
        pending_path(path).unlink(missing_ok=True)
    return record, contracts


def create(
    sender: Any, step: dict[str, Any], parameters: dict[str, Any], record: dict[str, Any], path: Path | None
) -> str:
    """Record a contract's future address as pending, deploy it, and return the address."""
    name, nonce = step["contract"], web3.eth.get_transaction_count(sender.address, "pending")
    expected = str(sender.get_deployment_address(nonce))
    if path is not None:
        place = {"contract": name, "address": expected, "sender": sender.address, "nonce": nonce}
        write_json(pending_path(path), {**place, "chain_id": record["chain_id"], "block": record["block"]})
    arguments = [resolve(argument, parameters, record["addresses"]) for argument in step["args"]]
    contract = contract_class(name).deploy(*arguments, {"from": sender, "nonce": nonce})
    assert contract.address == expected, f"{name} is at {contract.address}, its nonce says {expected}"
    return expected


def find_unrecorded(name: str, shown: dict[str, Any], path: Path | None) -> str | None:
    """Return the address of a contract that an interrupted run deployed but did not record.

    Return None if the transaction was never sent or created something else. Raises `DeploymentError` if it is pending.
    """
    pending = load_pending(path)
    if pending is None or pending["contract"] != name:
        return None
    sender, nonce, address = pending["sender"], pending["nonce"], pending["address"]
    if web3.eth.get_transaction_count(sender, "latest") <= nonce:
        if web3.eth.get_transaction_count(sender, "pending") > nonce:
            raise DeploymentError(
                f"transaction {nonce} of {sender}, which may create {name}, is not mined yet; run again when it is"
            )
        return None
    try:
        verify(name, address, shown)
    except DeploymentError as error:
        print(f"transaction {nonce} of {sender} did not create the expected {name}, redeploying: {error}")
        return None
    return str(address)


def wire(sender: Any, contracts: dict[str, Any]) -> None:
    """Grant the plan's roles, then renounce the admin role so that they are final."""
    at_once = {"from": sender, "required_confs": 0}
    sent = []
    for grant in PLAN["grants"]:
        contract = contracts[grant["contract"]]
        role, holder = web3.keccak(text=grant["role"]), contracts[grant["to"]].address
        if contract.hasRole(role, holder):
            continue
        require_admin(contract, sender)
        sent.append(contract.grantRole(role, holder, at_once))
    confirm(sent)
    sent = [
        contracts[name].renounceRole(ADMIN_ROLE, sender, at_once)
        for name in PLAN["renounce"]
        if contracts[name].hasRole(ADMIN_ROLE, sender)
    ]
    confirm(sent)


def confirm(sent: list[Any]) -> None:
    """Wait for transactions that were sent together."""
    for tx in sent:
        tx.wait(1)
        if tx.status != 1:
            raise DeploymentError(f"{tx.fn_name} was reverted in {tx.txid}: {tx.revert_msg}")


def deploy(sender: Any, parameters: dict[str, Any], path: Path | None = None) -> dict[str, Any]:
    """Execute the plan and return the contracts by name."""
    parameters = complete(parameters, sender.address)
    if parameters["beacon"] and not web3.eth.get_code(to_address(parameters["beacon"])):
        raise DeploymentError(f"there is no contract at {parameters['beacon']}; expected an IBeacon")
    if not parameters["beacon"] and chain.id not in LOCAL_CHAINS:
        print("warning: without a beacon, this chain's block producers can choose committees")
    _, contracts = place_contracts(sender, parameters, path)
    wire(sender, contracts)
    return contracts


def deployer() -> Any:
    keystore = os.environ.get("HYDRA_KEYSTORE")
    if keystore is None:
        return accounts[0]
    password = Path(os.environ["HYDRA_PASSWORD_FILE"]).read_text().rstrip("\n")
    return accounts.load(keystore, password=password)


def main(parameters: str | None = None, deployment: str | None = None) -> None:
    """Entry point of `brownie run`."""
    path = Path(deployment) if deployment else default_path()
    contracts = deploy(deployer(), json.loads(Path(parameters).read_text()) if parameters else {}, path)
    print(f"deployment file {path}")
    for name, contract in contracts.items():
        print(f"{name:20} {contract.address}")
