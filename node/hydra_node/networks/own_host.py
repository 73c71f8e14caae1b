"""What the owner of a hosted network finds in the host's folder of the same home, whether or not the host runs."""

from pathlib import Path

from hydra_node.collection.folder import Collections
from hydra_node.errors import HydraError
from hydra_node.session.own_host import HOST_FOLDER, is_hosted_in
from hydra_node.session.session import Session

MIGRATED_FILE = "migration/chain.json"
"""The file of a host's folder that shows that this release has read the chain; see `hosting.migration`."""


def own_collections(home: Path, host_key: bytes | None) -> Collections | None:
    """Return the collections of the network whose host has the public key `host_key`, if `home` is that host's."""
    return Collections(home / HOST_FOLDER) if is_hosted_in(home, host_key) else None


def awaits_migration(host_folder: Path) -> bool:
    """Return whether a host's folder has the network of an earlier release, whose campaigns have no collections yet."""
    has_network = (host_folder / "chain").exists() and (host_folder / "deployment.json").exists()
    return has_network and not (host_folder / MIGRATED_FILE).exists()


def readable_collections(session: Session) -> Collections | None:
    """Return the collections that `campaign:N` names: those in the home, unless it uses another network."""
    home = session.config.home
    return own_collections(home, session.host_key) if session.has_network else Collections(home / HOST_FOLDER)


def require_migrated(collections: Collections | None) -> None:
    """Raise HydraError if a host's `collections` do not know yet what was given and withdrawn in an earlier release."""
    if collections and awaits_migration(collections.path.parent):
        what = "an earlier release of Hydra has collected this data, and its network has not been upgraded yet"
        raise HydraError(what, remedy="run once: hydra-node host start")
