"""`hydra-node people`: manage the people who have joined a host's page."""

from dataclasses import astuple, fields
from typing import Annotated

import typer

from hydra_node.cli.console.output import Output
from hydra_node.client.client import Client
from hydra_node.errors import HydraError
from hydra_node.hosting.network import HostedNetwork, PersonStatus

NameArgument = Annotated[str, typer.Argument(help="The person's name or number.")]


def list_(client: Client, output: Output) -> None:
    """List the people who have joined the page, and what each has given.

    Example: hydra-node people list
    """
    columns = [field.name for field in fields(PersonStatus)]
    rows = [astuple(each) for each in HostedNetwork(client).people()]
    output.table("people", columns, rows, "nobody has joined yet; to show the code again: hydra-node host start")


def confirm(
    names: Annotated[list[str] | None, typer.Argument(help="Names or numbers. Default: all who wait.")] = None,
    *,
    client: Client,
    output: Output,
) -> None:
    """Let people check one another's recordings, and train in their browsers.

    Anybody can scan the code several times, so confirm only names that stand for different people.

    Example: hydra-node people confirm
    """
    confirmed = HostedNetwork(client).confirm_people(*names or ())
    output.event("confirmed", f"confirmed {', '.join(confirmed)}" if confirmed else "nobody waits", people=confirmed)


def link(
    name: NameArgument,
    replace: Annotated[bool, typer.Option("--replace", help="Make a new link, and end the old one.")] = False,
    by_address: Annotated[bool, typer.Option("--by-address", help="For a phone that finds no .local name.")] = False,
    *,
    client: Client,
    output: Output,
) -> None:
    """Print the link and QR code with which one person opens your page on any phone.

    Whoever has the link can act as the person, so replace it if a phone is lost. The person keeps all that they gave.

    Example: hydra-node people link Ada --replace
    """
    import segno

    url = HostedNetwork(client).person_link(name, replace=replace, by_address=by_address)
    output.event("person_link", f"show this only to that person: {url}", link=url)
    if not output.as_json:
        segno.make_qr(url).terminal(compact=True)


def remove(name: NameArgument, client: Client, output: Output) -> None:
    """Stop a person from giving data, voting and training, and discard their votes.

    What the person gave stays, and they can still withdraw it.

    Example: hydra-node people remove Eve
    """
    network = HostedNetwork(client)
    removed = network.remove_person(name)
    [invitation] = (each.invitation for each in network.people() if each.name == removed)
    command = f"hydra-node host remove --invitation {invitation}"
    advice = f"so that they cannot join again under another name, close the code: {command}"
    output.event("person_removed", f"removed {removed}; {advice}", person=removed)


def share_model(
    job: Annotated[int | None, typer.Argument(min=1, help="An ended speech job's number.")] = None,
    *,
    stop: Annotated[bool, typer.Option("--stop", help="Share no model any more.")] = False,
    client: Client,
    output: Output,
) -> None:
    """Let confirmed people dictate to a speech model on the page. What they dictate is not kept.

    Example: hydra-node people share-model 2
    """
    if stop == (job is not None):
        raise typer.BadParameter("name either a job or --stop")
    from hydra_node.hosting import sharing

    try:
        HostedNetwork(client).share_model(job)
    except sharing.ModelNotKeptError:
        history = client.session.reader.history
        history.refresh()
        if job and (wait := sharing.describe_wait(history, client.config.home, client.session.wallet_names(), job)):
            raise HydraError(wait, remedy="repeat this command then") from None
        raise
    output.event(
        "shared", f"people can now dictate to the model of job {job}" if job else "no model is shared", job=job
    )
