"""`hydra-node gateway`: serve the public page through which browsers contribute."""

import asyncio
from pathlib import Path
from typing import Annotated

import segno
import typer
from aiohttp.web import AbstractRouteDef

from hydra_node.chain.amounts import ETHER
from hydra_node.chain.enums import Role
from hydra_node.cli.console.client_options import (
    WorkerNodeOptions,
    open_client,
)
from hydra_node.cli.console.options import (
    reject_without,
)
from hydra_node.cli.console.output import InteractiveOutput
from hydra_node.client.account import confirm_stake, positive_amount
from hydra_node.client.node import Node
from hydra_node.client.registry import Registration
from hydra_node.client.training import ProgressLines
from hydra_node.events import Listener
from hydra_node.p2p.host import Host, parse_listen
from hydra_node.p2p.tasks import race
from hydra_node.roles.trainer.options import TrainerOptions
from hydra_node.roles.trainer.scheduler import train
from hydra_node.web.gateway.budget import Cost
from hydra_node.web.gateway.compute import ComputeOptions, ComputeService
from hydra_node.web.gateway.data import DataApi
from hydra_node.web.gateway.payouts import Payouts, ledger_folder
from hydra_node.web.gateway.relayer import Relayer
from hydra_node.web.gateway.server import Gateway, link, load_certificate

MIN_PAYOUT = "0.001"


def gateway(
    context: typer.Context,
    web: Annotated[str, typer.Option(help="HOST:PORT of the page; 0.0.0.0:8480 for other devices.")] = "127.0.0.1:8480",
    public_url: Annotated[str, typer.Option(help="URL that browsers use, if it has a DNS name or a proxy.")] = "",
    behind_proxy: Annotated[bool, typer.Option("--behind-proxy", help="Trust a proxy's X-Forwarded-For.")] = False,
    certificate: Annotated[Path | None, typer.Option(help="PEM certificate chain, to serve HTTPS.")] = None,
    key: Annotated[Path | None, typer.Option(help="PEM private key of the certificate.")] = None,
    relay_budget: Annotated[str, typer.Option(help="Limit on a day's fees plus open bonds, in tokens.")] = "100",
    gas_budget: Annotated[float, typer.Option(min=0, max=1e6, help="Limit on a day's gas, in ether.")] = 0.1,
    disk_budget: Annotated[int, typer.Option(min=0, help="Limit on the stored submissions, in MiB.")] = 2048,
    campaign: Annotated[list[int], typer.Option(help="Pay only for this campaign. Repeatable. Default: all.")] = [],
    stake: Annotated[str, typer.Option(help="Stake this much in total, and train jobs with browsers' help.")] = "",
    job: Annotated[int, typer.Option(help="Train only this job.", min=0, show_default=False)] = 0,
    commission: Annotated[float, typer.Option(help="Percentage of browsers' pay to keep.", min=0, max=100)] = 50.0,
    check_rate: Annotated[float, typer.Option(help="Lowest fraction of results to recompute.", min=0, max=1)] = 0.0,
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
        reject_without(context, "--stake", "commission", "check_rate")
    if public_url and not public_url.startswith(("http://", "https://")):
        raise typer.BadParameter("expected a URL such as https://hydra.example.org", param_hint="--public-url")
    if ":" not in web:
        raise typer.BadParameter("expected HOST:PORT, such as 0.0.0.0:8480", param_hint="--web")
    address, port = parse_listen(web)
    tls = load_certificate(certificate, key)
    session = open_client(output, options).session
    node = Node(session)
    client = session.connect(signing=True, daemon=True)
    budget = Cost(client.currency.parse(relay_budget), round(gas_budget * ETHER.unit), disk_budget * 2**20)
    least = positive_amount(min_payout, client.currency) if min_payout else client.currency.at_least(MIN_PAYOUT)
    wei = confirm_stake(session, client, Role.TRAINER, stake)
    terms = ComputeOptions(round(100 * commission), check_rate)
    ledgers = ledger_folder(client, node.folder)
    log = ProgressLines(output.report, client.currency)

    async def work(host: Host, compute: ComputeService, me: Registration) -> None:
        trainer = TrainerOptions(node.folder / "training", job or None, wei, follow=not job, remote=compute)
        if wei or job:
            await train(host, client, trainer, log.report, lambda jobs: me.update(attending=tuple(jobs)))
        await asyncio.Event().wait()

    async def serve(_report: Listener) -> None:
        async with (
            node.exclusive(client, keys=True) as (host, me),
            Relayer(host, client, budget, campaign).running() as relayer,
        ):
            payouts = Payouts(client, host.ipfs, str(host.peer_id), ledgers, min_payout=least, report=log.report)
            compute = ComputeService(client, ledgers, terms, payouts.certified_samples)
            routes: list[AbstractRouteDef] = [*DataApi(relayer).routes(), *compute.routes()]
            server = Gateway(routes, public_url=public_url, behind_proxy=behind_proxy)
            async with server.running(address, port, tls) as chosen:
                url = public_url or link(address, chosen, secure=tls is not None)
                if not output.as_json:
                    segno.make_qr(url).terminal(compact=True)
                text = f"press Ctrl-C to stop; the gateway is at {url}"
                if "://127." in url or "://[::1]" in url:
                    text += f"\nonly this computer can open it; for phones, pass --web 0.0.0.0:{chosen}"
                output.event("gateway", text, url=url, port=chosen, peer=str(host.address))
                await race(work(host, compute, me), payouts.run())

    session.start(serve, daemon=client).wait()
