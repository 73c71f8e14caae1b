"""A local stand-in for a public testnet, on which to follow docs/how-to/testnet.md."""

import contextlib
import tempfile
import threading
from collections.abc import Iterator
from pathlib import Path

from hydra_node import Client
from hydra_node.chain.bindings.contracts import HydraToken
from hydra_node.chain.rpc.client import Rpc
from hydra_node.chain.tx.sender import Sender
from hydra_node.chain.wallet.keystore import Wallet, WalletStore
from hydra_node.devnet.chains import ChainSpec, launch
from tests.support.chain.drand import PUBLIC_KEY, drand_relay
from tests.support.chain.network import gift
from tests.support.chain.stablecoin import USDC, deploy_stablecoin

# Not the ID of a development chain, so that nodes wait for finality as they do in public.
ANVIL = ChainSpec("anvil", block_time=1, chain_id=31338)


@contextlib.contextmanager
def rehearsal(wallets: WalletStore) -> Iterator[dict[str, str]]:
    """Run a chain and a drand relay, fund the wallets, and yield the guide's shell variables."""
    sponsor = wallets.require("sponsor").address
    with (
        tempfile.TemporaryDirectory() as folder,
        launch(ANVIL, Path(folder) / "chain.log") as chain,
        drand_relay() as relay,
    ):
        rpc = Rpc(chain.rpc_url)
        faucet = Sender(rpc, Wallet.from_key(chain.deployer_key()), Path(folder))
        token = deploy_stablecoin(faucet)
        faucet.send_all([gift(wallet.address, 10**18) for wallet in wallets.list()])
        HydraToken(rpc, token, faucet).transfer(sponsor, 40 * USDC)
        yield {
            "RPC": chain.rpc_url,
            "TOKEN": token,
            "PUBLIC_IP": "127.0.0.1",
            "HYDRA_DRAND": relay,
            "DRAND_KEY": PUBLIC_KEY,
        }


if __name__ == "__main__":
    with contextlib.suppress(KeyboardInterrupt), rehearsal(Client().session.wallets) as variables:
        print("export", *(f"{name}={value}" for name, value in variables.items()), flush=True)
        threading.Event().wait()
