"""Open the campaigns that a home's collections need: `python -m hydra_node.hosting.recovery.next_campaigns`.

It is a process of its own, because it acts as the owner, and loads libraries that the host should not keep in memory.
"""

import sys

from hydra_node.campaigns.continuing import continue_if_needed
from hydra_node.client.client import Client
from hydra_node.errors import HydraError
from hydra_node.networks.own_host import readable_collections
from hydra_node.session.session import Session
from hydra_node.system import extras


def continue_collections(session: Session) -> list[str]:
    """Give each open collection a campaign that can take its uploads, and return a sentence about each failure."""
    failures = []
    collections = readable_collections(session)
    for collection in collections.all() if collections else ():
        try:
            with extras.explain_missing_imports():
                continue_if_needed(session, collection)
        except HydraError as error:
            failures.append(f"collection {collection.number} cannot get its next campaign: {error}")
    return failures


if __name__ == "__main__":
    sys.exit("; ".join(continue_collections(Client().session)) or None)
