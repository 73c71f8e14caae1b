"""Isolated chains that start from a snapshot in which the contracts are already deployed."""

import contextlib
import shutil
from collections.abc import Iterator
from pathlib import Path
from tempfile import TemporaryDirectory

from hydra_node.chain.contracts.deploy import deploy
from hydra_node.chain.contracts.plan import Parameters
from hydra_node.chain.rpc.client import Rpc
from hydra_node.chain.tx.sender import Sender
from hydra_node.chain.wallet.keystore import Wallet
from hydra_node.devnet.chains import CHAIN_ID, ChainSpec, LocalChain, launch
from tests.support.chain.keys import DEPLOYER_KEY

_snapshots: dict[str, TemporaryDirectory[str]] = {}


@contextlib.contextmanager
def deployed_chain(
    folder: Path, parameters: Parameters, *, block_time: int = 1, chain_id: int = CHAIN_ID, kind: str = "embedded"
) -> Iterator[LocalChain]:
    """Run a local chain with the contracts described in `folder / "deployment.json"`.

    With `block_time` 0, blocks are mined on demand, which suits tests that wait for no on-chain deadline.
    """
    if kind != "embedded":  # only that one starts from a snapshot
        with launch(ChainSpec(kind, block_time, chain_id), folder / "chain.log") as chain:
            _deploy(chain, folder, parameters)
            yield chain
        return
    key = f"{parameters.profile} with {parameters.overrides} on {chain_id}"
    if key not in _snapshots:
        _snapshots[key] = _snapshot(parameters, chain_id)
    shutil.copytree(_snapshots[key].name, folder, dirs_exist_ok=True)
    with launch(ChainSpec("embedded", block_time, chain_id, data=folder / "chain"), folder / "chain.log") as chain:
        Rpc(chain.rpc_url).request("evm_mine")  # Deadlines are computed from the head, which may be minutes old.
        yield chain


def _snapshot(parameters: Parameters, chain_id: int) -> TemporaryDirectory[str]:
    """Deploy the contracts. The directory is removed when the process exits."""
    snapshot = TemporaryDirectory(prefix="hydra-snapshot-")
    folder = Path(snapshot.name)
    spec = ChainSpec("embedded", block_time=0, chain_id=chain_id, data=folder / "chain")
    with launch(spec, folder / "chain.log") as chain:
        _deploy(chain, folder, parameters)
    return snapshot


def _deploy(chain: LocalChain, folder: Path, parameters: Parameters) -> None:
    with TemporaryDirectory() as outbox:
        rpc = Rpc(chain.rpc_url)
        deploy(rpc, Sender(rpc, Wallet.from_key(DEPLOYER_KEY), Path(outbox)), folder / "deployment.json", parameters)
