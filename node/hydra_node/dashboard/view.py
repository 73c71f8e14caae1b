"""The state of the chain from which pages are built."""

import contextlib
import threading
from collections.abc import Callable, Iterator, Mapping
from dataclasses import dataclass
from functools import lru_cache, partial
from pathlib import Path
from typing import Any

from hydra_node.chain.amounts import Currency
from hydra_node.chain.contracts.client import ChainClient
from hydra_node.chain.contracts.projection import Projection, projection_of
from hydra_node.chain.events.store import EventStore
from hydra_node.chain.finality import HOSTED_CHAIN
from hydra_node.chain.rpc import greeting
from hydra_node.evaluation.results import Assessment, Outcome
from hydra_node.ipfs.kubo.client import IpfsClient
from hydra_node.roles.sponsor.campaigns.review.ledger import ReviewLedger
from hydra_node.roles.sponsor.jobs import records
from hydra_node.roles.sponsor.jobs.checkpoints.folder import RunFolder
from hydra_node.web.cache import CachedDocument, DocumentCache

_CACHE_ENTRIES = 1024  # a spec, a result and a few segments for every job of the overview


@dataclass(frozen=True, slots=True)
class ChainView:
    """The chain at the time `now`, and what this machine knows besides.

    Attributes:
        load: A `DocumentCache.load`, which returns a document from IPFS without waiting for it.
        wallets: The names of the local wallets, by address.
        names: The names of a hosted network's people and members, by address. Only its owner learns them.
        reviews: What this machine has received of campaigns.
        run_of: Returns the checkpoints and the curve that this machine has of a job, given its number.
        outcome_of: Returns a checkpoint's results on a test set, given its CID.
        assessment_of: Returns a checkpoint's comparison with its baseline, given its CID.
    """

    chain_id: int
    training_registry: str
    currency: Currency
    now: int
    history: EventStore
    projection: Projection
    load: Callable[..., CachedDocument[Any]]
    wallets: Mapping[str, str]
    names: Mapping[str, str]
    reviews: ReviewLedger
    run_of: Callable[[int], RunFolder]
    outcome_of: Callable[[str], Outcome | None]
    assessment_of: Callable[[str], Assessment | None]

    @property
    def is_hosted(self) -> bool:
        """Whether a host runs the network, so that its tokens are only credits."""
        return self.chain_id == HOSTED_CHAIN

    def name(self, account: str) -> str:
        """Return who is behind an account, or else its abbreviated address."""
        return self.names.get(account) or self.wallets.get(account) or f"{account[:6]}…{account[-4:]}"


class ChainWatcher:
    """Follows the chain for the dashboard. `wallets` names the local wallets by address; `home` has the evaluations."""

    def __init__(
        self, client: ChainClient, ipfs: IpfsClient, wallets: Callable[[], dict[str, str]], home: Path
    ) -> None:
        self._home = home
        self._client = client
        self._wallets = wallets
        self._run_of = lru_cache(_CACHE_ENTRIES)(partial(RunFolder.of_job, home, client))  # it asks the chain
        self._lock = threading.Lock()
        # Unavailable documents of other jobs must not delay the job that is being viewed.
        self._listed = DocumentCache(ipfs, _CACHE_ENTRIES)
        self._viewed = DocumentCache(ipfs)

    def close(self) -> None:
        """Stop fetching documents."""
        self._listed.close()
        self._viewed.close()

    def names(self) -> dict[str, str]:
        """Ask a host for the names of its people and members, by address. Only its owner gets any. Blocking."""
        rpc = self._client.rpc
        return dict(rpc.request(greeting.NAMES)) if rpc.host_key else {}

    @contextlib.contextmanager
    def snapshot(self, *, overview: bool) -> Iterator[ChainView]:
        """Read the chain for the overview or for one job's page, and keep other threads from advancing it. Blocking."""
        client = self._client
        with self._lock:
            client.history.poll()
            yield ChainView(
                chain_id=client.rpc.chain_id,
                training_registry=client.training.address,
                currency=client.currency,
                now=client.history.now,
                history=client.history,
                projection=projection_of(client.history),
                load=self._listed.load if overview else self._viewed.load,
                wallets=self._wallets(),
                names=self.names(),
                reviews=ReviewLedger.of(self._home, client),
                run_of=self._run_of,
                outcome_of=partial(records.load_outcome, self._home),
                assessment_of=partial(records.load_assessment, self._home),
            )
