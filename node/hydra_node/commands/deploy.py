"""`hydra-node deploy`: the contracts on a chain that has none of them yet."""

from __future__ import annotations

from pathlib import Path
from typing import Annotated

import typer

from hydra_node.console.options import (
    JsonOption,
    KeystoreOption,
    PasswordFileOption,
    RpcOption,
    WalletOption,
    YesOption,
)
from hydra_node.console.output import Output
from hydra_node.console.progress import waiting_for
from hydra_node.errors import HydraError

DAY = 86_400
TAKEOVER_SECONDS = 1800
"""Half of it is longer than any chain's blocks take to become final."""
BLOCKS_SECONDS = 900.0
"""Public chains take some of the transactions into later blocks."""


class AlreadyDeployedError(HydraError):
    """The file that would tell of the deployment tells of another."""


def deploy(
    out: Annotated[Path, typer.Argument(help="The deployment file to write; everybody who takes part needs it.")],
    wallet: WalletOption = "me",
    rpc: RpcOption = "",
    keystore: KeystoreOption = None,
    password_file: PasswordFileOption = None,
    yes: YesOption = False,
    as_json: JsonOption = False,
) -> None:
    """Put Hydra's contracts on a chain, such as a public testnet.

    All tokens go to your wallet. Nobody can change the contracts afterwards, you included. Stakes thaw for a week,
    rewards wait for a day, and so does a dispute.

    Example: hydra-node deploy sepolia.json --rpc https://... --wallet me
    """
    from hydra_node.chain.contracts.deploy import Parameters
    from hydra_node.chain.contracts.deploy import deploy as send
    from hydra_node.chain.rpc.client import Rpc
    from hydra_node.chain.tx.sender import Sender
    from hydra_node.console import session
    from hydra_node.console.confirm import confirm
    from hydra_node.console.options import load_wallet

    if out.exists():
        raise AlreadyDeployedError(
            f"{out} exists", remedy="choose another name: it may be the only record of a deployment"
        )
    signer = load_wallet(keystore, wallet, password_file)
    chain = Rpc(session.endpoint(rpc))
    confirm(f"Deploy the contracts on chain {chain.chain_id} from {signer.address}?", yes=yes, as_json=as_json)
    sender = Sender(chain, signer, session.accounts(), max_fee=session.max_fee())
    times = Parameters(
        thaw_seconds=7 * DAY, activation_seconds=DAY, dispute_seconds=DAY, takeover_seconds=TAKEOVER_SECONDS
    )
    with waiting_for("the chain"):
        deployment = send(chain, sender, out, times, timeout=BLOCKS_SECONDS)
    text = f"{len(deployment.addresses)} contracts are on chain {chain.chain_id}; use them with: "
    text += f"hydra-node config set deployment {out}"
    Output(as_json).event("deployed", text, chain_id=chain.chain_id, contracts=deployment.addresses, path=str(out))
