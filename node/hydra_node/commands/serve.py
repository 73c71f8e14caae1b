"""`hydra-node serve`: run a bootstrap, relay and storage node."""

from __future__ import annotations

import asyncio
from pathlib import Path
from typing import TYPE_CHECKING, Annotated

import typer

from hydra_node.console import session
from hydra_node.console.node_options import NodeOptions
from hydra_node.console.options import (
    BootstrapOption,
    DataDirOption,
    DeploymentOption,
    JsonOption,
    ListenOption,
    RpcOption,
    UploadLimitOption,
    WalletOption,
    positive_amount,
)
from hydra_node.console.output import Output

if TYPE_CHECKING:
    from hydra_node.jobs.stake_gate import StakeGate


def serve(
    wallet: WalletOption = "me",
    listen: ListenOption = "",
    data_dir: DataDirOption = None,
    bootstrap: BootstrapOption = [],
    upload_limit: UploadLimitOption = None,
    relay_limit: Annotated[
        float, typer.Option("--relay-limit", min=0, help="Maximum rate for relaying other peers' traffic, in MB/s.")
    ] = 2.0,
    min_stake: Annotated[
        str, typer.Option("--min-stake", help='Reject peers with less than this stake, such as "100 HYDRA".')
    ] = "",
    rpc: RpcOption = "",
    deployment: DeploymentOption = None,
    as_json: JsonOption = False,
) -> None:
    """Run a bootstrap, relay and storage node.

    Helps peers discover each other, serves pinned content, and fetches content requested with `data keep`. No password
    is required: --wallet only selects the data directory.

    Example: hydra-node serve --listen 127.0.0.1:4001
    """
    from hydra_node.host import Host
    from hydra_node.p2p.node.peer import NodeOptions as PeerOptions
    from hydra_node.p2p.transport.manager import TransportOptions

    folder = NodeOptions(wallet, data_dir=data_dir).folder
    gate = _gate(min_stake, rpc, deployment) if min_stake else None
    options = PeerOptions(TransportOptions(admit=gate.admits if gate else None), relay_limit=relay_limit * 1e6)

    async def main() -> None:
        async with Host.start(
            folder,
            listen=listen,
            bootstrap=session.bootstrap(list(bootstrap)),
            upload_limit=upload_limit,
            options=options,
        ) as host:
            address = str(host.address)
            Output(as_json).event("serving", f"serving until Ctrl-C at {address}", address=address, api=host.api)
            await (gate.run() if gate else asyncio.Event().wait())

    session.run(main())


def _gate(min_stake: str, rpc: str, deployment: Path | None) -> StakeGate:
    from hydra_node.jobs.stake_gate import StakeGate

    return StakeGate(session.open_chain(rpc, deployment), positive_amount(min_stake))
