"""Convert the members and the settings of a host of 0.5. Those of 0.6 are read as they are.

In 0.5, a member's account followed from a wallet with a password. Now it follows from a key file, so nobody can come
back under the old account. The former members stay in the list, so that the review still names them, and their
invitations get their uses back. The owner joins anew, with the key that follows from the host's.
"""

import contextlib
import json
from typing import Any
from urllib.parse import urlsplit

import msgspec
from msgspec.structs import replace

from hydra_node.chain.deployment import Deployment
from hydra_node.errors import InvalidOptionError
from hydra_node.events import Listener, Notice
from hydra_node.hosting.folder import HostFolder, HostOptions
from hydra_node.hosting.members import MemberBook
from hydra_node.system import filesystem, release
from hydra_node.system.terminal import pluralize

_PLACES = 50  # for people on the page, as in a new invitation; 0.5 did not count them


def is_of_0_5(folder: HostFolder) -> bool:
    """Return whether Hydra 0.5 has created the network in a host's folder."""
    return release.series_of(Deployment.load(folder.deployment_file).release) == (0, 5)


def convert(folder: HostFolder, report: Listener) -> None:
    """Rewrite the files of 0.5 that this release cannot use, if `folder` has any. Safe to repeat."""
    if is_of_0_5(folder):
        _convert_settings(folder, report)
    if any("welcome_wei" in each for each in _read_json(folder, "members.json").get("invitations", ())):
        _convert_members(folder, report)


def _read_json(folder: HostFolder, name: str) -> dict[str, Any]:
    with contextlib.suppress(FileNotFoundError, ValueError):  # the file's own reader says what is wrong with it
        return dict(json.loads(filesystem.read_shared(folder.path / name)))
    return {}


def _convert_settings(folder: HostFolder, report: Listener) -> None:
    """Take the path out of the proxy's URL, which 0.5 allowed."""
    try:
        folder.options()
    except InvalidOptionError:
        saved = _read_json(folder, "settings.json")
        options = msgspec.convert(saved | {"public_url": "none"}, HostOptions)
        with contextlib.suppress(InvalidOptionError, ValueError):
            url = f"https://{urlsplit(saved['public_url']).netloc}"
            options = msgspec.convert(saved | {"public_url": url}, HostOptions)
        folder.save_options(options)
        report(Notice(f"WARNING: --public-url is now {options.public_url}, since it can no longer have a path"))


def _convert_members(folder: HostFolder, report: Listener) -> None:
    book = MemberBook.load(folder.members_file)
    joined = [each for each in book.current if not each.is_service]
    members = tuple(
        each if each.is_service else replace(each, name=f"{each.name}-before-0.6", is_removed=True)
        for each in book.members
    )
    invitations = tuple(
        replace(each, uses_left=each.uses_left + sum(one.invitation == each.number for one in joined), places=_PLACES)
        for each in book.invitations
    )
    MemberBook(members, invitations).save(folder.members_file)
    if (others := len(joined) - 1) > 0:  # one is the owner
        text = f"{pluralize(others, 'member')} of Hydra 0.5 must upgrade and join again, and phones need the new link"
        report(Notice(f"{text}. Confirm the computers once they have joined: hydra-node host confirm"))
