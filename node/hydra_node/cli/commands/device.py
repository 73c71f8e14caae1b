"""`hydra-node device`: invite trusted phones and browsers to compute for a gateway."""

from typing import Annotated

import segno
import typer

from hydra_node.cli.console.output import Output
from hydra_node.client.client import Client
from hydra_node.gateway.devices import GatewayDevices


def invite(
    count: Annotated[int, typer.Option(help="Number of links; each serves one device.")] = 1,
    *,
    client: Client,
    output: Output,
) -> None:
    """Make links for devices that you trust.

    Only invited devices compute for a gateway. They are paid after each job. If one lies, you lose the job's stake.

    Example: hydra-node device invite --wallet alice --count 3
    """
    for each in GatewayDevices(client).invite(count):
        output.event("invitation", f"invitation {each.number}: {each.link}", number=each.number, link=each.link)
        if not output.as_json:
            segno.make_qr(each.link).terminal(compact=True)


def list_(client: Client, output: Output) -> None:
    """List a gateway's invitations.

    Example: hydra-node device list --wallet alice
    """
    rows = [(each.number, each.state, each.signer) for each in GatewayDevices(client).invitations()]
    empty = "no invitations; make one with: hydra-node device invite"
    output.table("invitations", ("number", "state", "key"), rows, empty)


def revoke(
    number: Annotated[int, typer.Argument(help="Invitation number, as listed by `device list`.")],
    client: Client,
    output: Output,
) -> None:
    """Revoke an invitation.

    A device that has used it keeps its pay, and gets no more work.

    Example: hydra-node device revoke 2 --wallet alice
    """
    GatewayDevices(client).revoke(number)
    output.event("revoked", f"revoked invitation {number}", number=number)
