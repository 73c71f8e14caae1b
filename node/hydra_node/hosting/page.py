"""The process of a hosted network's page for phones: `python -m hydra_node.hosting.page FOLDER`.

It is a gateway that admits only the host's people, and pays their bonds from the host's credits.
It also trains, with the browser tabs that they lend it.
"""

import contextlib
import signal
import sys
from concurrent.futures import CancelledError
from functools import lru_cache, partial
from pathlib import Path

from hydra_node.client.client import Client
from hydra_node.errors import HydraError
from hydra_node.events import Event
from hydra_node.gateway.people.access import GroupCode, HostedPeople
from hydra_node.gateway.people.store import PeopleStore
from hydra_node.gateway.service import GatewayOptions, run_gateway
from hydra_node.hosting import forwarding, reach, sharing, treasury
from hydra_node.hosting.certificate import ensure_certificate
from hydra_node.hosting.folder import LOOPBACK, HostFolder
from hydra_node.hosting.members import MemberBook
from hydra_node.hosting.recovery.chain_record import ChainRecord
from hydra_node.system import allocator, logs, processes
from hydra_node.system.routes import mdns

STAKE = 1_000_000
"""The tokens that a host's web page stakes as a trainer, in order to train jobs with people's browser tabs.

That is enough for many jobs at once, and is a small part of the page's balance.
"""


def gateway_options(folder: HostFolder) -> GatewayOptions:
    """Return the options of the gateway that serves a hosted network's web page for phones.

    Behind a proxy it listens on loopback, so that nobody can go around the proxy. Anywhere else, browsers give a
    microphone only to HTTPS, so the page then gets a self-signed certificate, which is created if necessary.
    """
    options = folder.options()
    host = LOOPBACK if options.proxy_url else reach.listen_host(options)
    name = mdns.name_of(folder.identity().public_key)
    # The server accepts any IP address anyway. It must know the name even while links have none, since a laptop moves.
    url = reach.page_url(folder) if host == LOOPBACK else f"https://{name}:{options.page_port}".removesuffix(":443")
    return GatewayOptions(
        web=f"{host}:{options.page_port}",
        public_url=url,
        certificate=None if host == LOOPBACK else ensure_certificate(folder.path / "page.pem", name),
        behind_proxy=bool(options.proxy_url),
        stake=STAKE,
        commission=0,
        translation=folder.translation_file if folder.translation_file.exists() else None,
    )


def main() -> None:
    """Serve the web page of the hosted network whose folder is the first argument, until asked to stop."""
    folder = HostFolder(Path(sys.argv[1]))
    logs.configure("warning", sys.stderr)
    allocator.retain_freed_memory()  # so that the server's threads share one heap
    processes.on_stop_request(signal.default_int_handler)
    try:
        with contextlib.suppress(KeyboardInterrupt, CancelledError), PeopleStore.opened(folder.people_file) as book:
            operator = treasury.wallet_of(folder).for_host(folder.identity().public_key)
            people = HostedPeople(
                book,
                partial(_find_code, folder.members_file),
                operator,
                folder.collections,
                folder.owner_account(),
                ChainRecord.load(folder.chains_file).first_registry,
                partial(sharing.shared_model, folder),
            )
            members = forwarding.members_route(folder.identity().public_key, int(folder.forwarding_file.read_bytes()))
            run_gateway(Client(on_event=_print), gateway_options(folder), people, [members]).wait()
    except HydraError as error:
        sys.exit(str(error))


def _find_code(members_file: Path, page_pass: str) -> GroupCode | None:
    found = members_file.stat()
    invitation = _read_book(members_file, (found.st_ino, found.st_mtime_ns)).with_page_pass(page_pass)
    return GroupCode(invitation.number, invitation.places) if invitation else None


@lru_cache(maxsize=1)
def _read_book(file: Path, _version: tuple[int, int]) -> MemberBook:
    """Read the book once for each version of its file, so that a flood of requests does not become one of reads."""
    return MemberBook.load(file)


def _print(event: Event) -> None:
    sys.stdout.write(event.to_json() + "\n")
    sys.stdout.flush()


if __name__ == "__main__":
    main()
