"""The JSON with which the dashboard describes a hosted network: its invitations, its people and its computers."""

from dataclasses import asdict
from functools import lru_cache
from typing import Any

import segno

from hydra_node.client.client import Client
from hydra_node.daemon.activity import TrainerState
from hydra_node.hosting import sharing
from hydra_node.hosting.folder import HostFolder
from hydra_node.hosting.members import MemberBook
from hydra_node.hosting.network import HostedNetwork, InvitationLinks
from hydra_node.jobs.retraining import can_go_on_quickly
from hydra_node.session.own_host import HOST_FOLDER


def describe_group(client: Client, network: HostedNetwork, *, with_members: bool) -> dict[str, Any]:
    """Describe a hosted network's computers for the dashboard and, for its owner, its invitations and people. Blocking.

    Args:
        client: A member of a hosted network.
        network: The network that the client's home directory hosts, if it hosts any.
        with_members: Whether to add what each member has contributed, which takes a request for each.

    Raises:
        HydraError: The host does not answer.
    """
    group: dict[str, Any] = {
        "computers": client.computers(),
        "own_trainer": own_trainer_state(client),
        "is_owner": network.is_own,
    }
    if not network.is_own:
        return group
    status, folder = network.status(), HostFolder(client.config.home / HOST_FOLDER)
    members = network.members() if with_members else []
    book = MemberBook.load(folder.members_file)
    speech_models = sharing.speech_models(folder)
    return group | {
        "problems": status.problems,
        "advice": status.advice,
        "invitations": [_invitation(each) for each in status.invitations],
        "code_names": book.invitation_names(),
        "waiting_computers": [each.name for each in book.waiting],
        "speech_models": list(speech_models.items()),
        "quick_starts": [number for number in speech_models if can_go_on_quickly(client.config.home, number)],
        "shared_job": sharing.shared_job(folder),
        "people": network.people(),
        "members": [asdict(each) | {"is_owner": each.address == client.address} for each in members],
    }


def own_trainer_state(client: Client) -> TrainerState:
    """Return the state of this computer's trainer, such as training or paused. It is `STOPPED` if none is running."""
    states = (each.state for each in client.volunteer.status().trainers)
    return next((each for each in states if each is not TrainerState.STOPPED), TrainerState.STOPPED)


def _invitation(links: InvitationLinks) -> dict[str, Any]:
    by_address = links.page_link_by_address != links.page_link and with_qr_code(links.page_link_by_address)
    return {
        "number": links.number,
        "name": links.name,
        "places_left": links.places_left,
        "uses_left": links.uses_left,
        "for_phones": with_qr_code(links.page_link),
        "by_address": by_address,
        "for_computers": links.link,
        "has_own_certificate": links.has_own_certificate,
    }


@lru_cache(maxsize=64)
def with_qr_code(link: str) -> dict[str, str]:
    """Return a dictionary with a URL under the key `link`, and its QR code as an SVG data URL under the key `image`."""
    return {"link": link, "image": segno.make_qr(link).svg_data_uri(light="white", omitsize=True)}
