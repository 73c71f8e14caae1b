"""The quick operations behind the dashboard's buttons, such as confirming a person. Slower ones are `actions`."""

from enum import StrEnum, auto
from typing import Any

import msgspec

from hydra_node.client.client import Client
from hydra_node.dashboard.group import with_qr_code
from hydra_node.errors import HydraError
from hydra_node.hosting.network import HostedNetwork
from hydra_node.jobs import canceling


class CommandKind(StrEnum):
    """The operations that the dashboard carries out within one request, such as pausing the trainer."""

    PAUSE = auto()
    RESUME = auto()
    TRAIN_ANYWAY = auto()
    CANCEL = auto()
    ERASE_WITHDRAWN = auto()
    INVITE = auto()
    CLOSE_INVITATION = auto()
    CONFIRM_PEOPLE = auto()
    SHOW_LINK = auto()
    REPLACE_LINK = auto()
    REMOVE_PERSON = auto()
    CONFIRM_COMPUTERS = auto()
    ALLOW_MEMBER = auto()
    FORBID_MEMBER = auto()
    REMOVE_MEMBER = auto()
    SHARE_MODEL = auto()


class PageCommand(msgspec.Struct, forbid_unknown_fields=True):
    """The request that the dashboard sends when the organizer presses a button for a quick operation.

    Attributes:
        kind: What to do.
        name: The person or member whom the command concerns, or the name of a new invitation.
        names: The people or computers to confirm.
        number: Depending on the kind: the ID of a job, campaign or invitation, the hours of a pause, or how many people
            a new invitation admits.
    """

    kind: CommandKind
    name: str = ""
    names: list[str] = []
    number: int = 0


def run(command: PageCommand, client: Client, network: HostedNetwork) -> dict[str, Any]:
    """Carry out one of the dashboard's quick commands, such as pausing the trainer or removing a person. Blocking.

    Returns:
        A person's link with its QR code, if the command asks for one, and otherwise an empty dictionary.

    Raises:
        HydraError: The command has failed, or is not allowed for this user or network.
    """
    match command.kind:
        case CommandKind.PAUSE:
            client.volunteer.pause(command.number or None)
        case CommandKind.RESUME:
            client.volunteer.resume()
        case CommandKind.TRAIN_ANYWAY:
            client.volunteer.set_limits(busy_limit=1, on_battery=True)
            client.volunteer.resume()
        case CommandKind.CANCEL:
            _cancel(client, command.number)
        case CommandKind.ERASE_WITHDRAWN:
            client.collection(command.number).erase_withdrawn()
        case _ if network.is_own:  # a home that hosts one network can also show the dashboard of another
            return _manage_group(command, network)
        case _:
            raise HydraError("only the page of this network's host can do that")
    return {}


def _manage_group(command: PageCommand, network: HostedNetwork) -> dict[str, Any]:
    match command.kind:
        case CommandKind.INVITE:
            network.invite(people=command.number, name=command.name)
        case CommandKind.CLOSE_INVITATION:
            network.revoke(command.number)
        case CommandKind.CONFIRM_PEOPLE if command.names:  # no names would mean everybody, also those who just came
            network.confirm_people(*command.names)
        case CommandKind.CONFIRM_COMPUTERS if command.names:
            network.confirm(*command.names)
        case CommandKind.SHOW_LINK | CommandKind.REPLACE_LINK:
            return with_qr_code(network.person_link(command.name, replace=command.kind is CommandKind.REPLACE_LINK))
        case CommandKind.REMOVE_PERSON:
            network.remove_person(command.name)
        case CommandKind.ALLOW_MEMBER | CommandKind.FORBID_MEMBER:
            network.allow(command.name, may_sponsor=command.kind is CommandKind.ALLOW_MEMBER)
        case CommandKind.REMOVE_MEMBER:
            network.remove(command.name)
        case CommandKind.SHARE_MODEL:
            network.share_model(command.number or None)
    return {}


def _cancel(client: Client, number: int) -> None:
    if client.session.host_key is None:
        raise HydraError("the dashboard signs nothing on a public chain", remedy=f"run: hydra-node job cancel {number}")
    if any(each.number == number for each in client.collections()):
        client.collection(number).close()
    else:
        canceling.cancel(client.session, number)  # as `Job.cancel` and `Campaign.cancel` both do
