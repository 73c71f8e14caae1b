"""Deploy Hydra's contracts according to `plan.json`, in as few blocks as possible, and fund accounts.

All transactions are sent before any receipt is awaited. This works because all addresses follow from the deployer's
nonce and the parameters, and an account's transactions execute in the order of their nonces.
"""

import json
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, replace
from pathlib import Path

import rlp  # type: ignore[import-untyped]  # it ships no types
from eth_hash.auto import keccak
from eth_utils.address import to_canonical_address, to_checksum_address

from hydra_node.chain.abi.artifacts import load
from hydra_node.chain.abi.codec import encode_call
from hydra_node.chain.abi.reverts import RevertedError
from hydra_node.chain.contracts import plan
from hydra_node.chain.contracts.erc20 import read_currency
from hydra_node.chain.contracts.plan import Parameters
from hydra_node.chain.contracts.verification import check_operator, check_window
from hydra_node.chain.deployment import Deployment, Origin
from hydra_node.chain.rpc.client import Rpc
from hydra_node.chain.tx import state_prices
from hydra_node.chain.tx.sender import Sender
from hydra_node.chain.tx.tracker import simulate
from hydra_node.chain.tx.transactions import TIMEOUT, ContractCall, Receipt
from hydra_node.errors import HydraError
from hydra_node.system import release

_TOKEN_DECIMALS = range(3, 19)  # so that the smallest fee is above zero, and amounts fit into 96 bits
# Gas cannot be estimated before a transaction's dependencies are mined, so these are upper bounds at the base prices.
_CREATION_GAS = 1_500_000
_CREATION_GAS_PER_BYTE = 50  # for the transaction's data, besides the chain's price of code
_WIRING_GAS = 400_000
_TRANSFER_GAS = 100_000


@dataclass(frozen=True, slots=True)
class Funds:
    """The amounts to give to one account, in wei: `ether` to pay for gas, and the network's `tokens`."""

    ether: int = 0
    tokens: int = 0


def check_parameters(rpc: Rpc, deployer: str, parameters: Parameters) -> None:
    """Check the parameters of a new deployment by simulating the contracts' constructors, so that mistakes cost no gas.

    Raises:
        HydraError: A value is invalid, the token is unsuitable, or the voting window is too short for the chain.
    """
    values = _values(rpc, deployer, parameters)
    check_operator(rpc, values)
    check_window(rpc, int(values["min_window"]))
    for contract in plan.contracts_of(deployer, values):
        try:
            simulate(rpc, deployer, ContractCall(f"creation of {contract.name}", None, contract.code))
        except RevertedError as error:
            reason = error.reason if error.error_name else "one is too large"
            raise HydraError(f"{contract.name} refuses its parameters: {reason}") from error


def deploy(
    rpc: Rpc, sender: Sender, path: Path, parameters: Parameters | None = None, *, timeout: float = TIMEOUT
) -> Deployment:
    """Deploy all of Hydra's contracts, authorize them to call each other, and write their addresses to the file `path`.

    The file is written only after everything is mined. Repeating an interrupted call with the same parameters resumes
    its transactions. Raises `HydraError` and the errors of `Sender.send`.
    """
    values = _values(rpc, sender.address, parameters or Parameters())
    # Titles are part of a call's identity, so contracts of a run with other parameters are never mixed in.
    label = keccak(json.dumps(plan.addresses_of(sender.address, values)).encode())[:4].hex()
    prices = state_prices.measure(rpc)
    sender.allow_dear_code(prices)
    with sender.batch() as batch:

        def submit(call: ContractCall) -> int:
            return sender.submit(batch, replace(call, title=f"{call.title} (deployment {label})")).nonce

        code = bytes.fromhex(load("Factory").bytecode.removeprefix("0x"))
        nonce = submit(ContractCall("creation of Factory", None, code, gas=_creation_gas(code, prices)))
        factory = creation_address(sender.address, nonce)
        for call in _calls(factory, plan.contracts_of(factory, values), prices):
            submit(call)
        receipts = sender.wait(batch, timeout=timeout)
        # Still within the batch, so that a failure to save the file does not cost a second deployment.
        deployment = Deployment(
            chain_id=rpc.chain_id,
            block=receipts[0].block,
            addresses=plan.addresses_of(factory, values),
            origin=Origin(factory=factory, parameters=values),
            release=release.current(),
        )
        deployment.check(rpc)
        deployment.save(path)
    return deployment


def fund(sender: Sender, deployment: Deployment, grants: Mapping[str, Funds]) -> list[Receipt]:
    """Send ether and tokens from `sender` to each address in `grants`, and wait until all transfers are mined."""
    token = deployment.address("HydraToken")
    calls: list[ContractCall] = []
    for account, funds in grants.items():
        if funds.ether:
            calls.append(ContractCall(f"ether to {account}", account, b"", value=funds.ether, gas=_TRANSFER_GAS))
        if funds.tokens:
            payload = encode_call("HydraToken", "transfer", (account, funds.tokens))
            calls.append(ContractCall("HydraToken.transfer", token, payload, gas=_TRANSFER_GAS))
    return sender.send_all(calls)


def creation_address(deployer: str, nonce: int) -> str:
    """Return the address of the contract that the account `deployer` creates in its transaction with this `nonce`."""
    return to_checksum_address(keccak(rlp.encode([to_canonical_address(deployer), nonce]))[-20:])


def _values(rpc: Rpc, deployer: str, parameters: Parameters) -> dict[str, int | str]:
    if not parameters.token:
        return parameters.values(deployer)
    decimals = read_currency(rpc, parameters.token).decimals
    if decimals not in _TOKEN_DECIMALS:
        expected = f"{_TOKEN_DECIMALS[0]} to {_TOKEN_DECIMALS[-1]}"
        raise HydraError(f"the token has {decimals} decimals", expected=expected)
    return parameters.values(deployer, decimals)


def _creation_gas(code: bytes, prices: state_prices.StatePrices) -> int:
    return prices.scale(_CREATION_GAS) + (prices.code_byte + _CREATION_GAS_PER_BYTE) * len(code)


def _calls(
    factory: str, contracts: Sequence[plan.PlannedContract], prices: state_prices.StatePrices
) -> Iterator[ContractCall]:
    addresses = {contract.name: contract.address for contract in contracts}
    for contract in contracts:
        creation = encode_call("Factory", "create", (contract.code,))
        yield ContractCall(f"creation of {contract.name}", factory, creation, gas=_creation_gas(creation, prices))
        if contract.controllers:
            controllers = [addresses[name] for name in contract.controllers]
            wiring = encode_call(contract.name, "setControllers", (controllers,))
            gas = prices.scale(_WIRING_GAS)
            yield ContractCall(f"{contract.name}.setControllers", contract.address, wiring, gas=gas)
