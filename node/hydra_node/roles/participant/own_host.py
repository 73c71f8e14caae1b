"""What the owner of a hosted network finds in the host's folder of the same home, whether or not the host runs."""

from pathlib import Path

from hydra_node.collection.folder import Collections
from hydra_node.p2p.identity import Identity
from hydra_node.session.session import Session
from hydra_node.system import supervisor

HOST_FOLDER = "host"
"""The folder of a Hydra home that holds the network which it hosts."""
KEY_FILE, PROCESS_FILE = "host.key", "run/process.json"


def own_collections(home: Path, host_key: bytes | None) -> Collections | None:
    """Return the collections of the network whose host has the public key `host_key`, if `home` is that host's."""
    key_file = home / HOST_FOLDER / KEY_FILE
    is_own = key_file.exists() and Identity.load(key_file).public_key == host_key
    return Collections(home / HOST_FOLDER) if is_own else None


def readable_collections(session: Session) -> Collections | None:
    """Return the collections that `campaign:N` names: those in the home, unless it uses another network."""
    home = session.config.home
    return own_collections(home, session.host_key) if session.has_network else Collections(home / HOST_FOLDER)


def is_own_host_down(session: Session) -> bool:
    """Return whether the session's network is hosted in its own home, by a host that is stopped or keeps failing."""
    if not own_collections(session.config.home, session.host_key):
        return False
    record = supervisor.find(session.config.home / HOST_FOLDER / PROCESS_FILE, str)
    return record is None or bool(record.details)
