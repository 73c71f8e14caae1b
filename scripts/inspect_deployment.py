"""Brownie script that verifies a deployment without modifying it.

    brownie run scripts/inspect_deployment.py main [DEPLOYMENT] --network hydra

Prints each contract's address, bytecode verification result, parameters and role holders, then the token supply,
job count and stakes. Exits with status 1 on any mismatch with the plan. DEPLOYMENT is as in `deploy.py`.
"""

from __future__ import annotations

import sys
from collections import defaultdict
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

from brownie import ZERO_ADDRESS, web3

from scripts.deploy import (
    ADMIN_ROLE,
    PLAN,
    DeploymentError,
    artifact,
    complete,
    default_path,
    getter_values,
    planned_steps,
    read_record,
    verify,
)
from scripts.fund import from_wei

Holders = dict[tuple[str, bytes], set[str]]


@dataclass
class Report:
    """The output lines and the mismatches found."""

    lines: list[str] = field(default_factory=list)
    mismatches: list[str] = field(default_factory=list)

    def add_line(self, line: str) -> None:
        self.lines.append(line)

    def add_mismatch(self, mismatch: str) -> None:
        self.mismatches.append(mismatch)
        self.lines.append(f"    MISMATCH: {mismatch}")


def contract_at(name: str, address: str) -> Any:
    """Return a web3 contract. Brownie's container is avoided because it records the address in the project."""
    return web3.eth.contract(address=web3.to_checksum_address(address), abi=artifact(name)["abi"])


def roles_of(name: str) -> dict[str, bytes]:
    """Return a contract's role identifiers by name."""
    names = [entry["name"] for entry in artifact(name)["abi"] if entry["type"] == "function" and not entry["inputs"]]
    return {
        role: ADMIN_ROLE if role == "DEFAULT_ADMIN_ROLE" else bytes(web3.keccak(text=role))
        for role in names
        if role.endswith("_ROLE")
    }


def role_holders(addresses: dict[str, str], block: int) -> Holders:
    """Replay grant and revoke events into the current holders, by contract address and role."""
    granted, revoked = (web3.keccak(text=f"{name}(bytes32,address,address)") for name in ("RoleGranted", "RoleRevoked"))
    topics = [["0x" + bytes(topic).hex() for topic in (granted, revoked)]]
    logs = web3.eth.get_logs({"fromBlock": block, "address": list(addresses.values()), "topics": topics})
    held: Holders = defaultdict(set)
    for log in logs:
        topic, role, account = (bytes(each) for each in log["topics"][:3])
        holders = held[log["address"], role]
        change = holders.add if topic == bytes(granted) else holders.discard
        change(str(web3.to_checksum_address(account[-20:])))
    return held


def report_roles(report: Report, name: str, addresses: dict[str, str], held: Holders) -> None:
    """Check that a contract has exactly the planned role holders and no admin."""
    names = {address: each for each, address in addresses.items()}
    for role, key in roles_of(name).items():
        planned = {grant["to"] for grant in PLAN["grants"] if (grant["contract"], grant["role"]) == (name, role)}
        holders = {names.get(holder, holder) for holder in held.get((addresses[name], key), set())}
        report.add_line(f"    {role:20} {', '.join(sorted(holders)) or 'nobody'}")
        if role == "DEFAULT_ADMIN_ROLE":
            for holder in sorted(holders):
                report.add_mismatch(f"{holder} is still admin of {name}; run deploy.py again")
        elif planned:
            for holder in sorted(planned - holders):
                report.add_mismatch(f"{role} of {name} is not granted to {holder}; run deploy.py again")
            for holder in sorted(holders - planned):
                report.add_mismatch(f"{role} of {name} is granted to {holder}, which is not in the plan")


def report_contract(report: Report, step: dict[str, Any], addresses: dict[str, str], held: Holders) -> bool:
    """Report on one contract of the plan and return whether it is verified."""
    name = step["contract"]
    if name not in addresses:
        report.add_line(f"{name:20} {'missing':42}")
        report.add_mismatch(f"the file lists no {name}; run deploy.py again")
        return False
    try:
        verify(name, addresses[name], getter_values(step, {}, addresses))
    except DeploymentError as error:
        report.add_line(f"{name:20} {addresses[name]} not verified")
        report.add_mismatch(str(error))
        return False
    report.add_line(f"{name:20} {addresses[name]} verified")
    functions = contract_at(name, addresses[name]).functions
    for getter in getter_values(step, complete({"beacon": ZERO_ADDRESS}, ZERO_ADDRESS), {}):
        report.add_line(f"    {getter:20} {functions[getter]().call()}")
    report_roles(report, name, addresses, held)
    return True


def report_guardians(report: Report, held: Holders) -> None:
    """Check that there is only one guardian, since each can pause entry indefinitely and cannot be replaced."""
    guardian = bytes(web3.keccak(text="GUARDIAN_ROLE"))
    guardians = sorted(set().union(*(holders for (_, role), holders in held.items() if role == guardian)))
    if len(guardians) > 1:
        report.add_mismatch(f"there are several guardians: {', '.join(guardians)}")


def report_balances(report: Report, contracts: dict[str, Any]) -> None:
    """Report the supply, jobs and stakes of the verified contracts."""
    token, stakes, escrow = (contracts.get(name) for name in ("HydraToken", "StakeManager", "JobEscrow"))
    if token:
        supply, cap = token.functions.totalSupply().call(), token.functions.cap().call()
        report.add_line(f"{'token supply':20} {from_wei(supply)} of {from_wei(cap)} HYDRA, the rest is burned")
    if escrow:
        report.add_line(f"{'jobs':20} {escrow.functions.jobCount().call()}")
    if stakes:
        _, weights, total = stakes.functions.validatorsAt(web3.eth.get_block("latest")["timestamp"]).call()
        report.add_line(f"{'validators':20} {sum(map(bool, weights))} with {from_wei(total)} HYDRA of matured stake")


def examine(path: Path) -> Report:
    """Compare a deployment with the plan. Raises `DeploymentError` when the file cannot be used."""
    record = read_record(path)
    addresses = {name: str(web3.to_checksum_address(address)) for name, address in record["addresses"].items()}
    held = role_holders(addresses, record["block"])
    report = Report()
    contracts = {}
    external = "BlockhashBeacon" not in addresses
    if external:
        report.add_line("The beacon of Committees is an external contract, which this script cannot verify.")
    for step in planned_steps({"beacon": external}):
        if report_contract(report, step, addresses, held):
            contracts[step["contract"]] = contract_at(step["contract"], addresses[step["contract"]])
    for name in sorted(set(addresses) - {step["contract"] for step in PLAN["deployments"]}):
        report.add_line(f"{name:20} {addresses[name]}")
        report.add_mismatch(f"{name} is not part of the plan; check out the version that deployed it")
    report_guardians(report, held)
    report_balances(report, contracts)
    return report


def main(deployment: str | None = None) -> None:
    """Entry point of `brownie run`."""
    path = Path(deployment) if deployment else default_path()
    report = examine(path)
    print("\n".join(report.lines))
    if report.mismatches:
        sys.exit(f"{path}: {len(report.mismatches)} mismatches found")
    print(f"{path}: deployment matches the plan")
