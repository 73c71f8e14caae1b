"""`hydra-node gateway`: serve the public page through which browsers contribute."""

from __future__ import annotations

import asyncio
from pathlib import Path
from typing import Annotated

import typer

from hydra_node.console import session
from hydra_node.console.node_options import NodeOptions
from hydra_node.console.options import (
    AnnounceOption,
    BootstrapOption,
    DataDirOption,
    DeploymentOption,
    JsonOption,
    KeystoreOption,
    ListenOption,
    PasswordFileOption,
    RpcOption,
    UploadLimitOption,
    WalletOption,
)
from hydra_node.console.output import Output


def gateway(
    wallet: WalletOption = "me",
    web: Annotated[
        str, typer.Option(help="HOST:PORT of the page. Use 0.0.0.0:8480 to let other devices connect.")
    ] = "127.0.0.1:8480",
    public_url: Annotated[str, typer.Option(help="URL that browsers use, if it has a DNS name or a proxy.")] = "",
    behind_proxy: Annotated[
        bool, typer.Option("--behind-proxy", help="Take client addresses from a reverse proxy's X-Forwarded-For.")
    ] = False,
    certificate: Annotated[Path | None, typer.Option(help="PEM certificate chain, to serve HTTPS.")] = None,
    key: Annotated[Path | None, typer.Option(help="PEM private key of the certificate.")] = None,
    relay_budget: Annotated[str, typer.Option(help="Limit on a day's fees plus the unreturned bonds.")] = "100 HYDRA",
    gas_budget: Annotated[float, typer.Option(min=0, max=1e6, help="Limit on a day's gas, in ether.")] = 0.1,
    disk_budget: Annotated[int, typer.Option(min=0, help="Limit on the stored submissions, in MiB.")] = 2048,
    campaign: Annotated[list[int], typer.Option(help="Pay only for this campaign. Repeatable. Default: all.")] = [],
    password_file: PasswordFileOption = None,
    rpc: RpcOption = "",
    deployment: DeploymentOption = None,
    keystore: KeystoreOption = None,
    data_dir: DataDirOption = None,
    bootstrap: BootstrapOption = [],
    listen: ListenOption = "",
    announce: AnnounceOption = "",
    upload_limit: UploadLimitOption = None,
    as_json: JsonOption = False,
) -> None:
    """Serve a page through which phones and browsers contribute.

    Prints a link and a QR code. Visitors need no account, ether or tokens: the wallet pays their fees, bonds and gas.

    Example: hydra-node gateway --wallet alice --web 0.0.0.0:8480
    """
    import segno
    from aiohttp.web import AbstractRouteDef

    from hydra_node.chain.amounts import parse_hydra
    from hydra_node.gateway.budget import Cost
    from hydra_node.gateway.data import DataApi
    from hydra_node.gateway.relayer import Relayer
    from hydra_node.gateway.server import Gateway, link, load_certificate
    from hydra_node.host import parse_listen

    if public_url and not public_url.startswith(("http://", "https://")):
        raise typer.BadParameter("expected a URL such as https://hydra.example.org", param_hint="--public-url")
    (address, port), tls = parse_listen(web), load_certificate(certificate, key)
    budget = Cost(parse_hydra(relay_budget), round(gas_budget * 10**18), disk_budget * 2**20)
    options = NodeOptions(
        wallet, rpc, deployment, keystore, password_file, data_dir, tuple(bootstrap), listen, upload_limit, announce
    )
    client, output = options.client(), Output(as_json)

    async def main() -> None:
        # With `on_register`, the node serves the keys of sealed data.
        async with (
            options.host(client, on_register=lambda _: None) as host,
            Relayer(host, client, budget, campaign).running() as relayer,
        ):
            routes: list[AbstractRouteDef] = [*DataApi(relayer).routes()]
            server = Gateway(routes, public_url=public_url, behind_proxy=behind_proxy)
            async with server.running(address, port, tls) as chosen:
                url = public_url or link(address, chosen, secure=tls is not None)
                if not as_json:
                    segno.make_qr(url).terminal(compact=True)
                text = f"press Ctrl-C to stop; the gateway is at {url}"
                if "://127." in url or "://[::1]" in url:
                    text += f"\nonly this computer can open it; for phones, pass --web 0.0.0.0:{chosen}"
                output.event("gateway", text, url=url, port=chosen, peer=str(host.address))
                await asyncio.Event().wait()

    session.run(main())
