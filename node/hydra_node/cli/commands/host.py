"""`hydra-node host`: host a network for a group."""

from dataclasses import asdict, fields
from pathlib import Path
from typing import Annotated, Any

import typer

from hydra_node.chain.amounts import HYDRA_TOKEN
from hydra_node.cli.console.flags import FlagsOf
from hydra_node.cli.console.output import Output, stop_spinner
from hydra_node.client.client import Client
from hydra_node.dashboard.launcher import open_in_browser
from hydra_node.errors import InvalidOptionError
from hydra_node.hosting.folder import HostOptions
from hydra_node.hosting.network import (
    DEFAULT_PLACES,
    DEFAULT_USES,
    HostedNetwork,
    HostStatus,
    InvitationLinks,
    MemberStatus,
)
from hydra_node.hosting.reach import LOCAL_ONLY
from hydra_node.system.terminal import pluralize, quote

_CERTIFICATE_WARNING = (
    'A phone warns that the page is not private: choose "Advanced" or "Show details", and go on. '
    "It cannot tell this computer from an impostor in the same network."
)
ByAddressOption = Annotated[
    bool,
    typer.Option("--by-address", help="Print a code with the IP address, for phones that cannot open the usual one."),
]


def start(
    options: Annotated[dict[str, Any], FlagsOf(HostOptions)],
    restore: Annotated[Path | None, typer.Option(help="Start from a file that `host backup` has written.")] = None,
    new_chain: Annotated[bool, typer.Option("--new-chain", help="Replace a damaged chain. Running jobs end.")] = False,
    translation: Annotated[
        Path | None, typer.Option(help="JSON file with the page's words in another language.")
    ] = None,
    by_address: ByAddressOption = False,
    *,
    client: Client,
    output: Output,
) -> None:
    """Host a network, and open the page from which you collect data, train and try the model.

    It has a chain, a validator, a relay and a page for phones, and admits only those whom you invite. It runs in the
    background, starts again after a reboot, and remembers its options. You become its first member.

    Example: hydra-node host start
    """
    found = HostedNetwork(client).start(restore=restore, new_chain=new_chain, translation=translation, **options)
    _show_status(output, found, [])
    usable = [each for each in found.invitations if each.uses_left or each.places_left]
    if usable:
        # The oldest one, so that a later code, as for one class, never takes the place of the group's.
        _show_invitation(output, next((each for each in usable if each.places_left), usable[0]), by_address)
    else:
        output.note("no invitation is open; for a new link, run: hydra-node host invite")
    if found.reachable_from == LOCAL_ONLY:
        output.note(
            "\nEverybody must be on the same Wi-Fi as this computer. To change that, see: hydra-node host status"
        )
    text = f"\nDo everything else on your own page, whose link is only for you:\n\n    {found.organizer_link}\n"
    output.event("organizer_page", text, url=found.organizer_link)
    if not output.as_json:
        open_in_browser(found.organizer_link, client.config.home)


def stop(client: Client, output: Output) -> None:
    """Stop the network and your background node, and no longer start it after a reboot.

    Its clock stops too, so no job misses a deadline.

    Example: hydra-node host stop
    """
    stopped = HostedNetwork(client).stop()
    text = "stopped; to resume: hydra-node host start" if stopped else "nothing was running"
    output.event("host_stopped", text, stopped=stopped)


def status(client: Client, output: Output) -> None:
    """Show whether the host can be reached, which computers are ready, and what each member has contributed.

    Example: hydra-node host status
    """
    network = HostedNetwork(client)
    found = network.status()
    reach = [f"hosting at {', '.join(found.addresses)}", f"reachable from: {found.reachable_from}", found.advice]
    _show_status(output, found, [*reach, f"log: {found.log}"])
    omitted = () if output.as_json else ("credits_wei", "address")
    columns = [field.name for field in fields(MemberStatus) if field.name not in omitted]
    members = network.members()
    output.table("members", columns, [[getattr(each, name) for name in columns] for each in members], "", HYDRA_TOKEN)
    if waiting := [each.name for each in members if not each.confirmed and each.state != "removed"]:
        output.note(f"waiting for you: {', '.join(waiting)}. To let them train, run: hydra-node host confirm")
    rows = [(each.number, each.uses_left, each.places_left) for each in found.invitations]
    output.table("invitations", ("invitation", "computers_left", "people_left"), rows, "no invitation is open")


def invite(
    uses: Annotated[int, typer.Option(help="How many computers may join with the link.")] = DEFAULT_USES,
    people: Annotated[int, typer.Option(help="How many people may join the page with it.")] = DEFAULT_PLACES,
    by_address: ByAddressOption = False,
    *,
    client: Client,
    output: Output,
) -> None:
    """Print a new link for computers and phones, and a QR code.

    Example: hydra-node host invite --uses 30
    """
    _show_invitation(output, HostedNetwork(client).invite(uses, people), by_address)


def confirm(
    members: Annotated[list[str] | None, typer.Argument(help="Names or addresses. Default: all that wait.")] = None,
    *,
    client: Client,
    output: Output,
) -> None:
    """Let computers that have joined train, and so get your group's data.

    Whoever has the link can join under any name, so confirm only computers whose owners you know.

    Example: hydra-node host confirm ann
    """
    confirmed = HostedNetwork(client).confirm(*members or ())
    text = f"confirmed {', '.join(confirmed)}" if confirmed else "no computer waits"
    output.event("confirmed", text, members=confirmed)


def allow(
    member: Annotated[str, typer.Argument(help="A member's name or address.")],
    revoke: Annotated[bool, typer.Option("--revoke", help="Take the permission back. Open jobs go on.")] = False,
    *,
    client: Client,
    output: Output,
) -> None:
    """Let a member open jobs and campaigns. At first, only you may.

    A sponsor decides what the volunteers' computers train on, and what the phones' page asks for. Allowing a member
    also confirms its computer.

    Example: hydra-node host allow ann
    """
    HostedNetwork(client).allow(member, may_sponsor=not revoke)
    text = f"{member} may {'no longer' if revoke else 'now'} open jobs and campaigns"
    output.event("allowed", text, member=member, may_sponsor=not revoke)


def remove(
    member: Annotated[str, typer.Argument(help="A member's name or address.")] = "",
    invitation: Annotated[
        int | None, typer.Option(help="Only close this invitation; whoever has joined stays.")
    ] = None,
    *,
    client: Client,
    output: Output,
) -> None:
    """Remove a member, or revoke an invitation.

    Removing a member ends its jobs and campaigns; work that has been done for them is still paid. It also revokes the
    member's invitation. Members and people who have joined with it stay.

    Example: hydra-node host remove eve
    """
    if bool(member) == (invitation is not None):
        raise InvalidOptionError("name either a member or an --invitation", remedy="see: hydra-node host status")
    network = HostedNetwork(client)
    text = "revoked invitation"
    if invitation is None:
        invitation = network.remove(member)
        text = f"removed {member}, and {text}"
    else:
        network.revoke(invitation)
    text += f" {invitation}; newcomers need a new link from: hydra-node host invite"
    output.event("removed", text, member=member, invitation=invitation)


def backup(file: Annotated[Path, typer.Argument(help="File to create.")], client: Client, output: Output) -> None:
    """Save the network's keys, people, collections and models in one file, to restore it or to move it.

    People can go on recording meanwhile. To move the network, run `host stop` first.

    Example: hydra-node host backup network.zip
    """
    HostedNetwork(client).backup(file)
    text = (
        f"saved {file}. Keep it secret: it holds the host's keys and all data\n"
        f"to restore it: hydra-node host start --restore {file.name}"
    )
    output.event("backup", text, file=file)


def _show_status(output: Output, found: HostStatus, lines: list[str]) -> None:
    """Print the `lines` that are not empty, and then the host's problems. JSON has the status without its links."""
    warnings = [f"warning: {problem}" for problem in found.problems]
    details = {name: value for name, value in asdict(found).items() if name not in ("invitations", "organizer_link")}
    output.event("hosting", "\n".join(filter(None, lines + found.stopped_jobs + warnings)), **details)


def _show_invitation(output: Output, invitation: InvitationLinks, by_address: bool) -> None:
    import segno

    page_link = invitation.page_link_by_address if by_address else invitation.page_link
    lines = [f"Up to {invitation.places_left} people scan this code, which admits no computer: {page_link}"]
    if invitation.has_own_certificate:
        lines.append(_CERTIFICATE_WARNING)
    if page_link != invitation.page_link_by_address:
        lines.append("For a phone that does not find the page, run: hydra-node host start --by-address")
    lines.append(f"\nUp to {pluralize(invitation.uses_left, 'computer')} can train. Send this only to your group:\n")
    lines.append(f"    hydra-node volunteer start {quote(invitation.link)}")
    lines.append(
        "\nA computer gets data only once you have confirmed it, on your page or with: hydra-node host confirm"
    )
    if not output.as_json:
        stop_spinner()
        segno.make_qr(page_link).terminal(compact=True)
    output.event("invitation", "\n".join(lines), **asdict(invitation))
