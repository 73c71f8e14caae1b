"""A token like USDC, compiled from tests/forge/Stablecoin.sol."""

import os
import subprocess
import sys
import tempfile
from functools import cache
from pathlib import Path

from eth_abi.abi import encode
from eth_hash.auto import keccak

from hydra_node.chain.contracts.deploy import creation_address
from hydra_node.chain.tx.sender import Sender
from hydra_node.chain.tx.transactions import ContractCall
from tests.support.paths import ROOT

USDC = 10**6


def deploy_stablecoin(sender: Sender, contract: str = "Stablecoin") -> str:
    """Create the token, whose whole supply goes to the sender, and return its address."""
    with sender.batch() as batch:
        entry = sender.submit(batch, ContractCall(f"creation of {contract}", None, _bytecode(contract), gas=2_000_000))
        sender.wait(batch)
    return creation_address(sender.address, entry.nonce)


def set_blocked(sender: Sender, token: str, account: str, blocked: bool = True) -> None:
    data = keccak(b"setBlocked(address,bool)")[:4] + encode(["address", "bool"], [account, blocked])
    sender.send(ContractCall("Stablecoin.setBlocked", token, data))


@cache
def _bytecode(contract: str) -> bytes:
    environment = os.environ | {"PATH": f"{Path(sys.executable).parent}{os.pathsep}{os.environ['PATH']}"}
    with tempfile.TemporaryDirectory() as folder:
        command = ["node", "node_modules/solc/solc.js", "--bin", "--base-path", ".", "--include-path", "node_modules"]
        subprocess.run([*command, "-o", folder, f"tests/forge/{contract}.sol"], cwd=ROOT, env=environment, check=True)
        [output] = Path(folder).glob(f"*_{contract}.bin")
        return bytes.fromhex(output.read_text(encoding="utf-8"))
