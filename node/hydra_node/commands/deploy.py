"""`hydra-node deploy`: deploy the contracts."""

from __future__ import annotations

from pathlib import Path
from typing import Annotated

import typer

from hydra_node.console import session
from hydra_node.console.confirm import confirm
from hydra_node.console.options import (
    JsonOption,
    KeystoreOption,
    PasswordFileOption,
    RpcOption,
    WalletOption,
    YesOption,
    load_wallet,
)
from hydra_node.console.output import Output
from hydra_node.console.progress import waiting_for
from hydra_node.errors import HydraError

DAY = 86_400
TAKEOVER_SECONDS = 1800
"""More than twice the time to finality of any supported chain."""
DEPLOY_TIMEOUT = 900.0
"""Generous, because a public chain may spread the transactions over several blocks."""


class AlreadyDeployedError(HydraError):
    """The deployment file already exists."""


def deploy(
    out: Annotated[Path, typer.Argument(help="Deployment file to write. Every participant needs a copy.")],
    wallet: WalletOption = "me",
    rpc: RpcOption = "",
    keystore: KeystoreOption = None,
    password_file: PasswordFileOption = None,
    yes: YesOption = False,
    as_json: JsonOption = False,
) -> None:
    """Deploy the Hydra contracts to a chain.

    Your wallet receives the entire token supply. The contracts are immutable, even for the deployer. The unbonding
    period is 7 days; the reward activation delay and the dispute period are 1 day each.

    Example: hydra-node deploy sepolia.json --rpc https://... --wallet me
    """
    from hydra_node.chain.contracts.deploy import Parameters
    from hydra_node.chain.contracts.deploy import deploy as send
    from hydra_node.chain.rpc.client import Rpc
    from hydra_node.chain.tx.sender import Sender

    if out.exists():
        raise AlreadyDeployedError(
            f"{out} already exists", remedy="choose another path: this file may be the only record of a deployment"
        )
    signer = load_wallet(keystore, wallet, password_file)
    chain = Rpc(session.endpoint(rpc))
    confirm(f"Deploy the contracts on chain {chain.chain_id} from {signer.address}?", yes=yes, as_json=as_json)
    sender = Sender(chain, signer, session.accounts_dir(), max_fee=session.max_fee())
    times = Parameters(
        thaw_seconds=7 * DAY, activation_seconds=DAY, dispute_seconds=DAY, takeover_seconds=TAKEOVER_SECONDS
    )
    with waiting_for("the chain"):
        deployment = send(chain, sender, out, times, timeout=DEPLOY_TIMEOUT)
    text = f"deployed {len(deployment.addresses)} contracts to chain {chain.chain_id}; to use them, run: "
    text += f"hydra-node config set deployment {out}"
    Output(as_json).event("deployed", text, chain_id=chain.chain_id, contracts=deployment.addresses, path=str(out))
