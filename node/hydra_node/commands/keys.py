"""`hydra-node keys`: who may read sealed datasets besides those whom the chain entitles."""

from __future__ import annotations

import re
from typing import Annotated

import typer

from hydra_node.chain.amounts import counted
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
)
from hydra_node.console.output import Output

app = typer.Typer(no_args_is_help=True, help="Say who may read sealed datasets, and serve the keys.")

DatasetArgument = Annotated[str, typer.Argument(help="CID of a sealed dataset that you can open.")]


def _address(text: str) -> str:
    if not re.fullmatch("0x[0-9a-fA-F]{40}", text):
        raise typer.BadParameter("not an address: 0x and 40 hexadecimal digits")
    return text


AddressArgument = Annotated[str, typer.Argument(help="Address of a wallet.", callback=_address)]


@app.command()
def grant(
    dataset: DatasetArgument,
    address: AddressArgument,
    wallet: WalletOption = "me",
    data_dir: DataDirOption = None,
    as_json: JsonOption = False,
) -> None:
    """Let a wallet open a sealed dataset that you can open. It gets the keys while you run: hydra-node keys serve.

    Example: hydra-node keys grant bafyrei... 0x52908400098527886E0F7030069857D2E4169EE7
    """
    from hydra_node.console.dataset_source import key_ring, opened_here

    options = NodeOptions(wallet, data_dir=data_dir)
    ring, payloads = key_ring(options), opened_here(options, dataset)
    for payload in payloads:
        ring.grant(payload, address)
    text = f"{address} may open {counted(len(payloads), 'submission')} of {dataset}"
    Output(as_json).event("granted", text, cid=dataset, address=address, submissions=len(payloads))


@app.command()
def revoke(
    dataset: DatasetArgument,
    address: AddressArgument,
    wallet: WalletOption = "me",
    data_dir: DataDirOption = None,
    as_json: JsonOption = False,
) -> None:
    """Give a wallet no more keys to a sealed dataset. Keys that it has got already stay with it.

    Example: hydra-node keys revoke bafyrei... 0x52908400098527886E0F7030069857D2E4169EE7
    """
    from hydra_node.console.dataset_source import key_ring, opened_here

    options = NodeOptions(wallet, data_dir=data_dir)
    ring, payloads = key_ring(options), opened_here(options, dataset)
    for payload in payloads:
        ring.revoke(payload, address)
    text = f"{address} gets no more keys to {dataset}"
    Output(as_json).event("revoked", text, cid=dataset, address=address, submissions=len(payloads))


@app.command()
def serve(
    wallet: WalletOption = "me",
    rpc: RpcOption = "",
    deployment: DeploymentOption = None,
    data_dir: DataDirOption = None,
    bootstrap: BootstrapOption = [],
    listen: ListenOption = "",
    upload_limit: UploadLimitOption = None,
    as_json: JsonOption = False,
) -> None:
    """Serve your data, and the keys to sealed data to those who may open it, until stopped. Needs no password.

    Example: hydra-node keys serve --wallet sponsor
    """
    from hydra_node.campaigns.keys import KeyExchange
    from hydra_node.console import session

    options = NodeOptions(wallet, rpc, deployment, None, None, data_dir, tuple(bootstrap), listen, upload_limit)
    client = session.chain(rpc, deployment)

    async def main() -> None:
        async with options.host(client) as host:
            exchange = KeyExchange(host, client)
            address = str(host.address)
            Output(as_json).event("serving", f"serving until Ctrl-C at {address}", address=address, api=host.api)
            await exchange.follow_revocations()

    session.run(main())
