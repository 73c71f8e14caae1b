"""Read the chain and this machine's records into one snapshot, from which the dashboard builds its pages."""

import contextlib
import threading
from collections.abc import Callable, Iterator, Mapping
from dataclasses import dataclass
from functools import lru_cache, partial
from pathlib import Path
from typing import Any

from cachetools.func import ttl_cache

from hydra_node.campaigns import intake, rounds
from hydra_node.campaigns.reviews import Reviews
from hydra_node.chain.amounts import Currency
from hydra_node.chain.contracts.client import ChainClient
from hydra_node.chain.contracts.projection import Projection, projection_of
from hydra_node.chain.enums import Role
from hydra_node.chain.events.store import EventStore
from hydra_node.chain.finality import HOSTED_CHAIN
from hydra_node.chain.rpc import greeting
from hydra_node.collection.index import ItemIndex
from hydra_node.evaluation.results import Assessment, Outcome
from hydra_node.ipfs.blocks import Blocks
from hydra_node.jobs import records
from hydra_node.jobs.checkpoints.folder import RunFolder
from hydra_node.jobs.kept_models import KeptModel, list_kept_models
from hydra_node.jobs.stopped import StoppedJob, load_stopped_job
from hydra_node.networks.computers import Computer, fetch_computers
from hydra_node.web.cache import CachedDocument, DocumentCache

_BALANCE_SECONDS = 5.0
_CACHE_ENTRIES = 1024  # a spec, a result and a few segments for every job of the overview


@dataclass(frozen=True, slots=True)
class ChainView:
    """A snapshot of the chain, and of what this machine knows besides, for building a page of the dashboard.

    Attributes:
        training_registry: The address of the contract that records training jobs.
        now: The chain's time, in Unix seconds.
        history: The contracts' events.
        projection: The state of all jobs, as it follows from those events.
        load: A `DocumentCache.load`, which returns a document from IPFS without waiting for it.
        wallets: The names of the local wallets, by address.
        balance_of: Returns the tokens that an address holds, in wei. Blocking.
        stake_of: Returns the tokens that an address has staked, in all roles together, in wei. Blocking.
        names: The names of a hosted network's people and members, by address. Only its owner learns them.
        computers: Asks a hosted network for the computers and tabs that could train. Blocking.
        reviews: The campaigns' items that this machine has fetched, and the decisions about them.
        kept_models: Returns the models of ended jobs that the host keeps, if this machine is the host.
        stopped_job: Returns what has become of a job that this machine, as the host, has stopped for a withdrawal.
        run_of: Returns the checkpoints and the validation curve that this machine has of a job, given its ID.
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
    balance_of: Callable[[str], int]
    stake_of: Callable[[str], int]
    names: Mapping[str, str]
    computers: Callable[[], list[Computer]]
    reviews: Reviews
    kept_models: Callable[[], list[KeptModel]]
    stopped_job: Callable[[int], StoppedJob | None]
    run_of: Callable[[int], RunFolder]
    outcome_of: Callable[[str], Outcome | None]
    assessment_of: Callable[[str], Assessment | None]

    @property
    def is_hosted(self) -> bool:
        """Whether the chain belongs to a hosted network, whose tokens are only credits, and not to a public one."""
        return self.chain_id == HOSTED_CHAIN

    def index_of(self, campaign: int) -> ItemIndex | None:
        """Return the items of a campaign's collection, or None if this machine has not fetched it. Blocking."""
        collection = self.reviews.folder.get(campaign)
        if collection is None:
            return None
        # A wallet's node follows only the campaigns that run, and may pause for a minute, which is too long for this.
        intake.take_withdrawals(collection, self.history, self.reviews.earlier)
        return rounds.current_index(self.history, collection)

    def name(self, account: str) -> str:
        """Return the name of the person, member or local wallet with this address, or else the abbreviated address."""
        return self.names.get(account) or self.wallets.get(account) or f"{account[:6]}…{account[-4:]}"


class ChainWatcher:
    """Follows the chain for the dashboard, and provides a `ChainView` for each page that it builds.

    Args:
        client: Reads the chain.
        ipfs: Fetches the jobs' and campaigns' documents in the background.
        wallets: Returns the names of the local wallets, by address.
        home: Hydra's home directory, which holds the checkpoints, evaluations and reviews.
    """

    def __init__(self, client: ChainClient, ipfs: Blocks, wallets: Callable[[], dict[str, str]], home: Path) -> None:
        self._home = home
        self._client = client
        self._wallets = wallets
        self._run_of = lru_cache(_CACHE_ENTRIES)(partial(RunFolder.of_job, home, client))  # it asks the chain
        self._balance_of = ttl_cache(ttl=_BALANCE_SECONDS)(client.token.balance_of)
        self._stake_of = ttl_cache(ttl=_BALANCE_SECONDS)(self._read_stake)
        self._lock = threading.Lock()
        # Unavailable documents of other jobs must not delay the job that is being viewed.
        self._listed = DocumentCache(ipfs, _CACHE_ENTRIES)
        self._viewed = DocumentCache(ipfs)

    def _read_stake(self, address: str) -> int:
        return sum(self._client.stakes.stake_of(role, address) for role in Role)

    def close(self) -> None:
        """Stop fetching documents."""
        self._listed.close()
        self._viewed.close()

    def names(self) -> dict[str, str]:
        """Return the names of a hosted network's people and members, by account address. Blocking.

        The result is empty unless this client belongs to the owner of a hosted network.
        """
        rpc = self._client.rpc
        return dict(rpc.request(greeting.NAMES)) if rpc.host_key else {}

    def index_of(self, campaign: int) -> ItemIndex | None:
        """Poll the chain, and return what `ChainView.index_of` returns. Blocking."""
        with self.snapshot(overview=False) as view:
            return view.index_of(campaign)

    @contextlib.contextmanager
    def snapshot(self, *, overview: bool) -> Iterator[ChainView]:
        """Poll the chain and yield a view of it, which no other thread of the dashboard advances meanwhile. Blocking.

        Args:
            overview: Whether the view is for a list of jobs, and not for one job's page. Each has its own cache.
        """
        client = self._client
        with self._lock:
            client.history.poll()
            reviews = Reviews.of(self._home, client)
            yield ChainView(
                chain_id=client.rpc.chain_id,
                training_registry=client.training.address,
                currency=client.currency,
                now=client.history.now,
                history=client.history,
                projection=projection_of(client.history),
                load=self._listed.load if overview else self._viewed.load,
                wallets=self._wallets(),
                balance_of=self._balance_of,
                stake_of=self._stake_of,
                names=self.names(),
                computers=partial(fetch_computers, client.rpc),
                reviews=reviews,
                kept_models=partial(list_kept_models, self._home) if reviews.collections else list,
                stopped_job=partial(load_stopped_job, self._home) if reviews.collections else lambda _number: None,
                run_of=self._run_of,
                outcome_of=partial(records.load_outcome, self._home),
                assessment_of=partial(records.load_assessment, self._home),
            )
