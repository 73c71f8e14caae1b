"""Remove from a dataset the rows that their contributors have withdrawn since it was made. These functions block.

A CID names fixed rows, so a withdrawal cannot change a dataset. Instead, whatever reads a dataset for a new purpose
first calls `apply_withdrawals`, and reads the copy whose CID that returns.
"""

from collections.abc import Collection
from itertools import compress
from typing import NamedTuple

from msgspec.structs import replace

from hydra_node.chain.bindings.events import Revoked
from hydra_node.chain.contracts.client import ChainClient
from hydra_node.chain.deployment import chain_name
from hydra_node.collection.folder import Collections
from hydra_node.datasets import items, sharded
from hydra_node.datasets.campaign_manifest import Manifest, Reference, load_reference, save
from hydra_node.datasets.errors import InvalidDataError
from hydra_node.datasets.lineage import Lineage, RowOrigin
from hydra_node.events import Listener, Notice
from hydra_node.ipfs.blocks import Blocks
from hydra_node.ipfs.ipld.cid import Cid
from hydra_node.networks.own_host import require_migrated
from hydra_node.system.terminal import pluralize


class CurrentDataset(NamedTuple):
    """The version of a dataset that lacks the rows which contributors have withdrawn. See `apply_withdrawals`.

    Attributes:
        cid: The dataset to read.
        identity: A name for the sponsor's choice of data, which no withdrawal changes. It decides whether two requests
            are equal. If the CID did, a contributor could make a sponsor who repeats a request pay a second reward.
        origins: The submissions whose rows the dataset still holds.
        is_checked: False if some rows come from a chain that could not be asked, and so may have been withdrawn.
    """

    cid: str
    identity: str
    origins: set[RowOrigin]
    is_checked: bool


def network_name(client: ChainClient) -> str:
    """Return a text that identifies the client's chain and contracts on any machine, and can name a file."""
    return f"{chain_name(client.rpc)}-{client.escrow.address}"


def find_withdrawn(
    client: ChainClient | None, lineage: Lineage, report: Listener, collections: Collections | None = None
) -> set[RowOrigin]:
    """Return the submissions in a dataset's `lineage` that a chain or a host's collections know to be withdrawn.

    Their number is reported.
    """
    withdrawn = set()
    if client:
        network = network_name(client)
        client.history.refresh()
        revoked = {event.submission_id for event in client.history.find(Revoked)}
        withdrawn = {each for each in lineage.origins if each.network == network and each.submission in revoked}
    withdrawn |= withdrawn_from(collections, lineage)
    if withdrawn:
        rows = lineage.count(withdrawn)
        text = (
            f"left out {pluralize(rows, 'item')} of {pluralize(len(withdrawn), 'withdrawn submission')}; "
            "earlier exports, jobs and models are unchanged"
        )
        report(Notice(text))
    return withdrawn


def withdrawn_from(collections: Collections | None, lineage: Lineage) -> set[RowOrigin]:
    """Return the submissions in a dataset's `lineage` that a host's `collections` know to be withdrawn."""
    return {origin for origin, time in _withdrawal_times(lineage, collections).items() if time}


def first_withdrawal(collections: Collections, lineage: Lineage) -> int | None:
    """Return the Unix time of the earliest withdrawal from a dataset's `lineage` in a host's `collections`, or None."""
    return min(filter(None, _withdrawal_times(lineage, collections).values()), default=None)


def _withdrawal_times(lineage: Lineage, collections: Collections | None) -> dict[RowOrigin, int]:
    """Return when each submission in a lineage was withdrawn, or 0, as far as one of the `collections` knows it."""
    if collections is None or not lineage.origins:
        return {}
    require_migrated(collections)
    states = {(each.terms.network, at): each.state for each in collections.all() for at in each.state.campaigns}
    known = ((each, states.get((each.network, each.campaign))) for each in lineage.origins)
    return {each: time for each, state in known if state and (time := state.withdrawn_at(each.submission)) is not None}


def apply_withdrawals(
    ipfs: Blocks, cid: Cid, client: ChainClient | None, report: Listener, collections: Collections | None = None
) -> CurrentDataset:
    """Return the dataset `cid` or, if contributors have withdrawn rows of it, a stored copy without those.

    Args:
        ipfs: Provides the dataset, and pins the copy.
        cid: A campaign's dataset, or any other.
        client: The chain that records withdrawals, or None if there is none to ask.
        report: Receives what was left out, and a warning for rows that could not be checked.
        collections: The collections of this machine's own host, which know the withdrawals without a chain.

    Raises:
        InvalidDataError: No row is left.
    """
    data = sharded.open_dataset(ipfs, cid)
    identity = str(cid)
    if isinstance(data, sharded.CampaignDataset):
        identity = data.manifest.selection or identity
    origins = data.lineage.origins
    withdrawn = find_withdrawn(client, data.lineage, report, collections) if origins else set()
    unknown = {each.network for each in origins.difference(_withdrawal_times(data.lineage, collections))}
    if client and unknown:
        unknown.discard(network_name(client))
    if unknown:
        text = f"WARNING: {cid} may hold withdrawn items; to leave them out, connect to the network that collected it"
        report(Notice(text))
    if withdrawn:
        cid = copy_without(ipfs, data, withdrawn)
    return CurrentDataset(str(cid), identity, origins - withdrawn, is_checked=not unknown)


def manifest_without(ipfs: Blocks, manifest: Manifest, withdrawn: Collection[RowOrigin]) -> Manifest:
    """Return a copy of a campaign dataset's manifest that lists no rows of the `withdrawn` submissions.

    The sponsor's examples may come from an earlier campaign, and so have withdrawn rows too. The remaining examples are
    then stored anew in `ipfs`.
    """
    entries = tuple(entry for entry in manifest.entries if manifest.origin_of(entry) not in withdrawn)
    reference = manifest.reference
    if reference and reference.lineage.origins.intersection(withdrawn):
        examples = load_reference(ipfs, manifest.columns, reference.payload)
        kept = list(compress(examples, reference.lineage.rows_outside(withdrawn)))
        lineage = reference.lineage.without(withdrawn)
        reference = Reference(ipfs.add(items.pack(kept)), len(kept), lineage) if kept else None
    return replace(manifest, entries=entries, reference=reference)


def copy_without(ipfs: Blocks, data: sharded.DatasetReader, withdrawn: Collection[RowOrigin]) -> Cid:
    """Store a copy of a dataset without the `withdrawn` submissions. Raises InvalidDataError if it is empty."""
    if data.lineage.count(withdrawn) >= len(data):
        raise InvalidDataError(f"every item of the dataset {data.cid} has been withdrawn", remedy="use other data")
    if isinstance(data, sharded.CampaignDataset):
        return save(ipfs, manifest_without(ipfs, data.manifest, withdrawn))
    rows = compress(data, data.lineage.rows_outside(withdrawn))
    lineage = data.lineage.without(withdrawn)
    return sharded.write(ipfs, data.columns, rows, license_name=data.license_name, lineage=lineage)
