"""`hydra-node gateway`: serve the public page through which browsers contribute."""

import segno

from hydra_node.cli.console.client_options import (
    WorkerNodeOptions,
    open_client,
)
from hydra_node.cli.console.output import InteractiveOutput
from hydra_node.events import GatewayStarted
from hydra_node.gateway.service import GatewayOptions, run_gateway


def gateway(options: GatewayOptions, node: WorkerNodeOptions, output: InteractiveOutput) -> None:
    """Serve a page through which phones and browsers contribute.

    Prints a link and a QR code. Visitors need no account, ether or tokens: the wallet pays their fees, bonds and gas.

    Example: hydra-node gateway --wallet alice --web 0.0.0.0:8480
    """
    with run_gateway(open_client(output, node), options) as serving:
        for event in serving.watch():
            if isinstance(event, GatewayStarted) and not output.as_json:
                segno.make_qr(event.url).terminal(compact=True)
