"""`hydra-node deploy`: deploy the contracts."""

from __future__ import annotations

from pathlib import Path
from typing import Annotated, Literal

import typer

from hydra_node.chain.finality import LOCAL_CHAINS
from hydra_node.cli.console import session
from hydra_node.cli.console.account_options import RpcOption, UnlockOptions
from hydra_node.cli.console.output import InteractiveOutput
from hydra_node.cli.console.progress import waiting_for
from hydra_node.errors import HydraError

DEPLOY_TIMEOUT = 900.0
"""Generous, because a public chain may spread the transactions over several blocks."""


class AlreadyDeployedError(HydraError):
    """The deployment file already exists."""


def deploy(
    out: Annotated[Path, typer.Argument(help="Deployment file to write. Every participant needs a copy.")],
    profile: Annotated[
        Literal["public", "testnet", "devnet"] | None,
        typer.Option(
            help="Delays of days, minutes or seconds. Default: devnet on a local chain, and public elsewhere."
        ),
    ] = None,
    overrides: Annotated[
        list[str],
        typer.Option(
            "--set",
            metavar="NAME=VALUE",
            help="Override a parameter, in seconds, bytes or the token's smallest unit. Repeatable.",
        ),
    ] = [],
    token: Annotated[str, typer.Option(help="Address of an existing ERC-20, such as USDC, for stakes and pay.")] = "",
    *,
    wallet: UnlockOptions,
    rpc: RpcOption = "",
    output: InteractiveOutput,
) -> None:
    """Deploy the Hydra contracts to a chain.

    Without --token, your wallet receives all of a new token. The contracts are immutable, even for the deployer.

    Example: hydra-node deploy sepolia.json --rpc https://... --profile testnet --set max_memory_bytes=16000000000
    """
    from hydra_node.chain.contracts.deploy import Parameters, check_parameters
    from hydra_node.chain.contracts.deploy import deploy as send
    from hydra_node.chain.contracts.erc20 import read_currency
    from hydra_node.chain.rpc.client import Rpc
    from hydra_node.chain.tx.sender import Sender

    if out.exists():
        raise AlreadyDeployedError(
            f"{out} already exists", remedy="choose another path: this file may be the only record of a deployment"
        )
    signer = wallet.unlock()
    chain = Rpc(session.endpoint(rpc))
    local = chain.chain_id in LOCAL_CHAINS
    profile = profile or ("devnet" if local else "public")
    if profile != "devnet":
        chain.treat_as_hosted()
    changed = dict(each.partition("=")[::2] for each in overrides) | ({"token": token} if token else {})
    parameters = Parameters(profile, **changed)
    sender = Sender(chain, signer, session.accounts_dir(), max_fee=session.max_fee())
    check_parameters(chain, signer.address, parameters)
    if not local and not parameters.values(signer.address)["drand_key"]:
        output.note("warning: without drand, this chain's block producers can choose committees")
    money = "a new token, HYDRA"
    if parameters.token:
        money = f"{read_currency(chain, parameters.token).symbol} at {parameters.token}"
    output.confirm(f"Deploy the {profile} profile on chain {chain.chain_id} from {signer.address}, paying in {money}?")
    with waiting_for("the chain"):
        deployment = send(chain, sender, out, parameters, timeout=DEPLOY_TIMEOUT)
    text = f"deployed {len(deployment.addresses)} contracts to chain {chain.chain_id}, paying in {money}; "
    text += f"to use them, run: hydra-node config set deployment {out}"
    output.event("deployed", text, chain_id=chain.chain_id, contracts=deployment.addresses, path=str(out))
