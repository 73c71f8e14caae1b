"""The state of the chain from which pages are built."""

from collections.abc import Callable, Mapping
from dataclasses import dataclass
from functools import lru_cache, partial
from pathlib import Path
from typing import Any

from hydra_node.chain.amounts import Currency
from hydra_node.chain.contracts.client import ChainClient
from hydra_node.chain.contracts.projection import Projection, projection_of
from hydra_node.chain.events.store import EventStore
from hydra_node.evaluation.curve import ValidationCurve
from hydra_node.evaluation.results import Assessment, Outcome
from hydra_node.ipfs.kubo.client import IpfsClient
from hydra_node.roles.sponsor.jobs import records
from hydra_node.roles.sponsor.jobs.checkpoints.folder import RunFolder
from hydra_node.web.cache import DocumentCache, Loaded

_CACHE_ENTRIES = 1024  # a spec, a result and a few segments for every job of the overview


@dataclass(frozen=True, slots=True)
class ChainView:
    """The chain at the time `now`. `load` is a `DocumentCache.load`, and `wallets` names the local addresses.

    `curve_of` returns what this machine has measured of a job, by its number. `outcome_of` returns a checkpoint's
    results on a test set, by its CID, and `assessment_of` the checkpoint's comparison with its baseline.
    """

    chain_id: int
    training_registry: str
    currency: Currency
    now: int
    history: EventStore
    projection: Projection
    load: Callable[..., Loaded[Any]]
    wallets: Mapping[str, str]
    curve_of: Callable[[int], ValidationCurve]
    outcome_of: Callable[[str], Outcome | None]
    assessment_of: Callable[[str], Assessment | None]

    def name(self, account: str) -> str:
        """Return an account's local wallet name, or its abbreviated address."""
        return self.wallets.get(account) or f"{account[:6]}…{account[-4:]}"


class Watcher:
    """Follows the chain for the dashboard. `wallets` names the local wallets by address; `home` has the evaluations."""

    def __init__(
        self, client: ChainClient, ipfs: IpfsClient, wallets: Callable[[], dict[str, str]], home: Path
    ) -> None:
        self._home = home
        self._client = client
        self._wallets = wallets
        self._folder_of = lru_cache(_CACHE_ENTRIES)(partial(RunFolder.of_job, home, client))  # it asks the chain
        # Unavailable documents of other jobs must not delay the job that is being viewed.
        self._listed = DocumentCache(ipfs, _CACHE_ENTRIES)
        self._viewed = DocumentCache(ipfs)

    def close(self) -> None:
        """Stop fetching documents."""
        self._listed.close()
        self._viewed.close()

    def poll(self, *, overview: bool) -> ChainView:
        """Read the chain for the overview or for one job's page. Blocking, and not thread-safe."""
        client = self._client
        client.history.poll()
        return ChainView(
            chain_id=client.rpc.chain_id,
            training_registry=client.training.address,
            currency=client.currency,
            now=client.history.now,
            history=client.history,
            projection=projection_of(client.history),
            load=self._listed.load if overview else self._viewed.load,
            curve_of=lambda number: self._folder_of(number).curve(),
            outcome_of=partial(records.load_outcome, self._home),
            assessment_of=partial(records.load_assessment, self._home),
            wallets=self._wallets(),
        )
