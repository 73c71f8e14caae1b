"""Verification of a deployment that comes from an untrusted source."""

from __future__ import annotations

import json
from collections.abc import Mapping
from typing import Any

from eth_hash.auto import keccak

from hydra_node.chain.abi import artifacts
from hydra_node.chain.abi.codec import encode_call
from hydra_node.chain.contracts.deploy import PLAN
from hydra_node.chain.deployment import Deployment, InvalidDeploymentError
from hydra_node.chain.rpc.client import Rpc

_REMEDY = "use the release of Hydra that deployed the contracts, or ask for a new link"


def verify(rpc: Rpc, deployment: Deployment) -> None:
    """Check that the contracts have this release's bytecode and refer to each other.

    Parameters and role holders are not checked, and the endpoint is trusted to report the chain truthfully.

    Raises:
        WrongChainError: The endpoint serves another chain.
        InvalidDeploymentError: A contract is missing, different or part of another deployment.
    """
    deployment.check(rpc)
    if deployment.block > rpc.w3.eth.block_number:
        raise InvalidDeploymentError(f"the chain has no block {deployment.block}", remedy=_REMEDY)
    for step in json.loads(PLAN.read_bytes())["deployments"]:
        if step["contract"] in deployment.addresses or "replacedBy" not in step:
            _verify_code(rpc, artifacts.load(step["contract"]), deployment.address(step["contract"]))
            _verify_references(rpc, deployment, step)


def _verify_code(rpc: Rpc, artifact: artifacts.Artifact, address: str) -> None:
    code = bytes.fromhex(rpc.request("eth_getCode", address, "latest")[2:])
    # The artifact's hash leaves out the trailing metadata and the values of immutables.
    kept = bytearray(code[: max(len(code) - 2 - int.from_bytes(code[-2:]), 0)])
    for copies in artifact.runtime["immutables"]:
        # A getter reads only one copy, so copies that differ are left in place and fail the hash.
        if len({code[offset : offset + 32] for offset in copies}) == 1:
            for offset in copies:
                kept[offset : offset + 32] = bytes(32)
    if "0x" + keccak(bytes(kept)).hex() != artifact.runtime["hash"]:
        raise InvalidDeploymentError(f"the code at {address} is not this release's {artifact.name}", remedy=_REMEDY)


def _verify_references(rpc: Rpc, deployment: Deployment, step: Mapping[str, Any]) -> None:
    name = step["contract"]
    inputs = [each for entry in artifacts.load(name).entries("constructor") for each in entry["inputs"]]
    for parameter, argument in zip(inputs, step["args"], strict=True):
        if expected := deployment.addresses.get(argument.get("address")):
            getter = encode_call(name, parameter["name"].removesuffix("_"), ())
            found = rpc.request("eth_call", {"to": deployment.address(name), "data": f"0x{getter.hex()}"}, "latest")
            if not found.lower().endswith(expected[2:].lower()):
                raise InvalidDeploymentError(f"{name} uses another {argument['address']}", remedy=_REMEDY)
