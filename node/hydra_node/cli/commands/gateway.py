"""`hydra-node gateway`: serve the page through which phones and browsers contribute."""

from typing import Annotated

import segno

from hydra_node.cli.console.output import Output
from hydra_node.cli.console.typer_adapter import WITH_ANNOUNCE
from hydra_node.client.client import Client
from hydra_node.events import GatewayStarted
from hydra_node.gateway.service import GatewayOptions, run_gateway


def gateway(options: GatewayOptions, client: Annotated[Client, WITH_ANNOUNCE], output: Output) -> None:
    """Serve a page through which phones and browsers contribute.

    Prints a link and a QR code. Visitors need no account, ether or tokens: the wallet pays their fees, bonds and gas.

    Example: hydra-node gateway --wallet alice --web 0.0.0.0:8480
    """
    with run_gateway(client, options) as serving:
        for event in serving.watch():
            if isinstance(event, GatewayStarted) and not output.as_json:
                segno.make_qr(event.url).terminal(compact=True)
