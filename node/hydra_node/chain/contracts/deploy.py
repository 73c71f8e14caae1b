"""Deployment of the contracts according to `plan.json`, in as few blocks as possible.

All transactions are sent before any receipt is awaited. This works because a contract's address follows from the
deployer's nonce, and an account's transactions execute in nonce order.
"""

from __future__ import annotations

import json
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any, Literal

import rlp  # type: ignore[import-untyped]  # it ships no types
from eth_hash.auto import keccak
from eth_utils.address import to_canonical_address, to_checksum_address

from hydra_node.chain.abi import artifacts
from hydra_node.chain.abi.codec import encode_call, encode_deployment
from hydra_node.chain.abi.reverts import RevertedError
from hydra_node.chain.addresses import parse_address
from hydra_node.chain.bindings.blockhash_beacon import BlockhashBeacon
from hydra_node.chain.contracts.base import InvalidReturnDataError, NotAContractError
from hydra_node.chain.deployment import Deployment
from hydra_node.chain.rpc.client import Rpc
from hydra_node.chain.tx.sender import Sender
from hydra_node.chain.tx.simulation import Simulation
from hydra_node.chain.tx.transactions import TIMEOUT, ContractCall, Receipt
from hydra_node.errors import HydraError

HYDRA = 10**18
PLAN = artifacts.ARTIFACTS / "plan.json"
ADMIN_ROLE = bytes(32)
# Gas cannot be estimated before a transaction's dependencies are mined, so these are upper bounds.
_CREATION_GAS = 1_500_000
_CREATION_GAS_PER_BYTE = 250
_ROLE_GAS = 120_000
_TRANSFER_GAS = 100_000


class InvalidPlanError(HydraError):
    """A deployment parameter is invalid, or the plan refers to an unknown contract."""


class Parameters:
    """Deployment parameters: a profile of `plan.json`, with overrides. Amounts are in wei and durations in seconds.

    Args:
        profile: "devnet" or "public".
        **overrides: Values by snake_case name, such as `appeal_seconds`. Treasury and guardian default to the deployer.

    Raises:
        InvalidPlanError: A name is unknown, or a number is invalid.
        InvalidAccountError: An address is invalid.
    """

    def __init__(self, profile: Literal["devnet", "public"] = "devnet", /, **overrides: int | str) -> None:
        declared = json.loads(PLAN.read_text())["parameters"]
        names = {artifacts.snake(name): name for name in declared if name != "admin"}
        if unknown := overrides.keys() - names.keys():
            raise InvalidPlanError(f"unknown parameter {min(unknown)!r}", expected=f"one of {', '.join(names)}")
        self._values = {name: entry.get(profile) for name, entry in declared.items()}
        for name, value in overrides.items():
            numeric = isinstance(self._values[names[name]], int)
            if numeric and not str(value).isdecimal():
                raise InvalidPlanError(f"{name} is {value!r}", expected="a non-negative integer, in wei or seconds")
            self._values[names[name]] = int(value) if numeric else parse_address(str(value))

    def __repr__(self) -> str:
        return f"Parameters({self._values})"

    def values(self, deployer: str) -> dict[str, Any]:
        """Return the parameters under their names in `plan.json`."""
        return {name: deployer if value is None else value for name, value in self._values.items()}


@dataclass(frozen=True, slots=True)
class Funds:
    """Ether and tokens for one account, in wei."""

    ether: int = 0
    tokens: int = 0


def check_parameters(rpc: Rpc, deployer: str, parameters: Parameters) -> None:
    """Query the beacon and simulate the constructors, so that invalid values cost no gas. Raises `HydraError`."""
    steps, values = json.loads(PLAN.read_text())["deployments"], parameters.values(deployer)
    if values["beacon"]:
        try:
            BlockhashBeacon(rpc, values["beacon"], None).seed(0)
        except (RevertedError, NotAContractError, InvalidReturnDataError) as error:
            raise InvalidPlanError(f"{values['beacon']} does not answer seed(0)", expected="an IBeacon") from error
    placeholders = {step["contract"]: deployer for step in steps}
    for step in steps:
        arguments = [_resolve(argument, values, placeholders) for argument in step["args"]]
        Simulation(rpc, deployer).run(replace(_creation(step["contract"], arguments), gas=None))


def deploy(
    rpc: Rpc, sender: Sender, path: Path, parameters: Parameters | None = None, *, timeout: float = TIMEOUT
) -> Deployment:
    """Deploy all contracts, grant roles, renounce the admin role and write the deployment file.

    The file is written only after everything is mined. Repeating an interrupted call with the same parameters resumes
    its transactions. Raises `InvalidPlanError` and the errors of `Sender.send`.
    """
    plan = json.loads(PLAN.read_text())
    values = (parameters or Parameters()).values(sender.address)
    addresses: dict[str, str] = {}
    external: dict[str, str] = {}
    # Titles are part of a call's identity, so contracts of a run with other parameters are never mixed in.
    label = keccak(json.dumps([plan, values], sort_keys=True).encode())[:4].hex()
    with sender.batch() as batch:

        def submit(call: ContractCall) -> int:
            return sender.submit(batch, replace(call, title=f"{call.title} (deployment {label})")).nonce

        for step in plan["deployments"]:
            name = step["contract"]
            if replacement := values.get(step.get("replacedBy", "")):
                external[name] = replacement
                continue
            arguments = [_resolve(argument, values, addresses | external) for argument in step["args"]]
            addresses[name] = creation_address(sender.address, submit(_creation(name, arguments)))
        for call in _wiring(plan, addresses, sender.address):
            submit(call)
        receipts = sender.wait(batch, timeout=timeout)
    deployment = Deployment(chain_id=rpc.chain_id, block=receipts[0].block, addresses=addresses)
    deployment.check(rpc)
    deployment.save(path)
    return deployment


def fund(
    sender: Sender, deployment: Deployment, grants: Mapping[str, Funds], *, timeout: float = TIMEOUT
) -> list[Receipt]:
    """Send ether and tokens to several accounts and wait for all receipts."""
    token = deployment.address("HydraToken")
    calls: list[ContractCall] = []
    for account, funds in grants.items():
        if funds.ether:
            calls.append(ContractCall(f"ether to {account}", account, b"", value=funds.ether, gas=_TRANSFER_GAS))
        if funds.tokens:
            payload = encode_call("HydraToken", "transfer", (account, funds.tokens))
            calls.append(ContractCall("HydraToken.transfer", token, payload, gas=_TRANSFER_GAS))
    return sender.send_all(calls, timeout=timeout)


def creation_address(deployer: str, nonce: int) -> str:
    """Return the CREATE address for a deployer and nonce."""
    return to_checksum_address(keccak(rlp.encode([to_canonical_address(deployer), nonce]))[-20:])


def _creation(name: str, arguments: Sequence[Any]) -> ContractCall:
    payload = encode_deployment(name, arguments)
    gas = _CREATION_GAS + _CREATION_GAS_PER_BYTE * len(payload)
    return ContractCall(f"creation of {name}", None, payload, gas=gas)


def _wiring(plan: Mapping[str, Any], addresses: Mapping[str, str], admin: str) -> Iterator[ContractCall]:
    for grant in plan["grants"]:
        role = keccak(grant["role"].encode())
        yield _call(grant["contract"], addresses, "grantRole", (role, addresses[grant["to"]]))
    for name in plan["renounce"]:
        yield _call(name, addresses, "renounceRole", (ADMIN_ROLE, admin))


def _call(name: str, addresses: Mapping[str, str], function: str, arguments: Sequence[Any]) -> ContractCall:
    payload = encode_call(name, function, arguments)
    return ContractCall(f"{name}.{function}", addresses[name], payload, gas=_ROLE_GAS)


def _resolve(argument: Mapping[str, Any], values: Mapping[str, Any], addresses: Mapping[str, str]) -> Any:
    try:
        if "struct" in argument:
            return [values[name] for name in argument["struct"]]
        return addresses[argument["address"]] if "address" in argument else values[argument["parameter"]]
    except KeyError as error:
        raise InvalidPlanError(
            f"the deployment plan refers to {error.args[0]!r}, which is not known at that point",
            remedy="compile the contracts again: make generate",
        ) from error
