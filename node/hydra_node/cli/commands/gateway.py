"""`hydra-node gateway`: serve the public page through which browsers contribute."""

from pathlib import Path
from typing import Annotated

import segno
import typer

from hydra_node.cli.console.client_options import (
    WorkerNodeOptions,
    open_client,
)
from hydra_node.cli.console.options import (
    reject_without,
)
from hydra_node.cli.console.output import InteractiveOutput
from hydra_node.events import GatewayStarted
from hydra_node.gateway.service import MIN_PAYOUT, GatewayOptions, run_gateway


def gateway(
    context: typer.Context,
    web: Annotated[str, typer.Option(help="HOST:PORT of the page; 0.0.0.0:8480 for other devices.")] = "127.0.0.1:8480",
    public_url: Annotated[str, typer.Option(help="URL that browsers use, if it has a DNS name or a proxy.")] = "",
    public_rpc: Annotated[str, typer.Option(help="JSON-RPC URL to publish, for wallets that lack the chain.")] = "",
    behind_proxy: Annotated[bool, typer.Option("--behind-proxy", help="Trust a proxy's X-Forwarded-For.")] = False,
    certificate: Annotated[Path | None, typer.Option(help="PEM certificate chain, to serve HTTPS.")] = None,
    key: Annotated[Path | None, typer.Option(help="PEM private key of the certificate.")] = None,
    relay_budget: Annotated[str, typer.Option(help="Limit on a day's fees plus open bonds, in tokens.")] = "500",
    gas_budget: Annotated[float, typer.Option(min=0, max=1e6, help="Limit on a day's gas, in ether.")] = 0.1,
    disk_budget: Annotated[int, typer.Option(min=0, help="Limit on the stored submissions, in MiB.")] = 2048,
    campaign: Annotated[list[int], typer.Option(help="Pay only for this campaign. Repeatable. Default: all.")] = [],
    stake: Annotated[str, typer.Option(help="Stake this much in total, and train jobs with browsers' help.")] = "",
    job: Annotated[int, typer.Option(help="Train only this job.", min=0, show_default=False)] = 0,
    commission: Annotated[float, typer.Option(help="Percentage of browsers' pay to keep.", min=0, max=100)] = 10.0,
    check_rate: Annotated[float, typer.Option(help="Lowest fraction of results to recompute.", min=0, max=1)] = 0.05,
    newcomer_share: Annotated[
        float, typer.Option(help="Fraction of your work that strangers may repeat for pay.", min=0, max=1)
    ] = 0.2,
    min_payout: Annotated[str, typer.Option(help=f"Smallest pay to transfer. Default: {MIN_PAYOUT} tokens.")] = "",
    *,
    options: WorkerNodeOptions,
    output: InteractiveOutput,
) -> None:
    """Serve a page through which phones and browsers contribute.

    Prints a link and a QR code. Visitors need no account, ether or tokens: the wallet pays their fees, bonds and gas.

    Example: hydra-node gateway --wallet alice --web 0.0.0.0:8480
    """
    if not (stake or job):
        reject_without(context, "--stake", "commission", "check_rate", "newcomer_share")
    settings = GatewayOptions(
        web=web,
        public_url=public_url,
        public_rpc=public_rpc,
        behind_proxy=behind_proxy,
        certificate=certificate,
        key=key,
        relay_budget=relay_budget,
        gas_budget=gas_budget,
        disk_budget=disk_budget,
        campaigns=campaign,
        stake=stake,
        job=job or None,
        commission=commission,
        check_rate=check_rate,
        newcomer_share=newcomer_share,
        min_payout=min_payout,
    )
    with run_gateway(open_client(output, options), settings) as serving:
        for event in serving.watch():
            if isinstance(event, GatewayStarted) and not output.as_json:
                segno.make_qr(event.url).terminal(compact=True)
