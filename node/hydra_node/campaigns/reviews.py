"""Find the collection in which a Hydra home reviews a campaign: its own host's, or else one that it has *bought*."""

from dataclasses import dataclass
from pathlib import Path
from typing import Self

from hydra_node.chain.contracts.client import ChainClient
from hydra_node.chain.deployment import Deployment
from hydra_node.collection.folder import Collection, Collections
from hydra_node.networks.own_host import own_collections
from hydra_node.session.session import Session
from hydra_node.storage.withdrawals import network_name

BOUGHT_FOLDER = "bought"
"""The folder of a Hydra home with the collections that it has fetched from others' networks, by the network's name."""


@dataclass(frozen=True)
class Reviews:
    """The collections that a Hydra home has of one network's campaigns. All of its wallets share them.

    Attributes:
        folder: The collections.
        is_own_host: Whether this home hosts the network. Otherwise they follow what the chain and the validators say.
        earlier: The database in which a release before 0.8 has kept the reviews, if it has.
    """

    folder: Collections
    is_own_host: bool = False
    earlier: Path | None = None

    @classmethod
    def of(cls, home: Path, client: ChainClient) -> Self:
        """Return the collections that Hydra's `home` has for the network of `client`."""
        if hosted := own_collections(home, client.rpc.host_key):
            return cls(hosted, is_own_host=True)
        network = network_name(client)
        return cls(Collections(home / BOUGHT_FOLDER / network), earlier=home / "reviews" / f"{network}.sqlite")

    @property
    def collections(self) -> Collections | None:
        """The network's collections if this home hosts it, and otherwise None."""
        return self.folder if self.is_own_host else None

    def collection(self, campaign: int) -> Collection | None:
        """Return the collection of a campaign if this home hosts it, and otherwise None."""
        return self.folder.get(campaign) if self.is_own_host else None


def find_bought(session: Session, number: int) -> Collection | None:
    """Return the collection that this home has fetched of a campaign on the configured public chain, if it has one."""
    if session.host_key is not None or not session.deployment_file.exists():
        return None
    deployment = Deployment.load(session.deployment_file)
    pattern = f"{deployment.chain_id}-*{deployment.address('JobEscrow')}"
    # A devnet that is reset has the same addresses again, and only its chain could tell which folder is its own.
    folders = list((session.config.home / BOUGHT_FOLDER).glob(pattern))
    return Collections(folders[0]).get(number) if len(folders) == 1 else None
