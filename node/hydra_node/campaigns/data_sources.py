"""Resolve the ways in which users name data: a path, a CID, `campaign:N`, or an object of the Python API."""

import asyncio
import re
import sqlite3
from functools import partial
from os import PathLike
from pathlib import Path
from typing import Any, Protocol, runtime_checkable

from hydra_node.campaigns.follow import resume, snapshot
from hydra_node.campaigns.reviews import find_bought
from hydra_node.campaigns.rounds import current_campaign, has_nothing_to_score
from hydra_node.campaigns.snapshots import CampaignFailedError, read_collection
from hydra_node.chain.contracts.client import ChainClient
from hydra_node.chain.contracts.lifecycle import current_phase, wait_for
from hydra_node.chain.enums import Kind
from hydra_node.chain.rpc.errors import RpcUnavailableError
from hydra_node.chain.wallet.keystore import WalletNotFoundError
from hydra_node.datasets.importing import dataset_cid
from hydra_node.datasets.readers.parsing.frames import InMemoryData, is_in_memory, to_frame
from hydra_node.errors import HydraError, InvalidOptionError
from hydra_node.escrow.listing import require_job
from hydra_node.networks.own_host import readable_collections, require_migrated
from hydra_node.session.session import NoNetworkError, Session
from hydra_node.storage import kubo
from hydra_node.storage.datasets import current_dataset


@runtime_checkable
class DataHandle(Protocol):
    """An object of the Python API that can be passed wherever data is named: a `Campaign` or a `Dataset`."""

    def as_source(self) -> str:
        """Return the name by which the command line knows this data, such as "campaign:1" or a CID."""


Source = str | Path | DataHandle | InMemoryData
"""Anything that stands for data: a file or folder, a dataset on the Hugging Face Hub, a CID, "campaign:N", a `Campaign`
or `Dataset` handle, a DataFrame or a `datasets.Dataset`."""

SCORES_PATIENCE_SECONDS = 120.0
"""How long a host's owner waits for a closed campaign's final scores, before the earlier checks stand in for them."""
_CAMPAIGN = "campaign:"


def check_source(option: str, source: object) -> None:
    """Raise InvalidOptionError unless `source`, the value of `option`, is a `Source`."""
    if not (isinstance(source, str | PathLike | DataHandle) or is_in_memory(source)):
        raise InvalidOptionError(
            f"{option} is of type {type(source).__name__}",
            expected="str or Path, a DataFrame, a datasets.Dataset, or a Campaign or Dataset handle",
            remedy="put the rows in a DataFrame; arrays and torch datasets need your own module as a job's model",
        )


def as_list(data: object) -> list[Any]:
    """Return a list or tuple of data sources as a list, and wrap a single source in one."""
    return list(data) if isinstance(data, list | tuple) else [data]


def look_up_all(session: Session, data: object) -> dict[str, str]:
    """Turn one or several data sources into paths or CIDs, and return them by the names that the user gave."""
    sources = as_list(data)
    found: dict[str, str] = {}
    for position, source in enumerate(sources):
        if is_in_memory(source):
            frame = to_frame(source, position if len(sources) > 1 else None)
            found[frame.label] = frame
        else:
            found[_name_of(source)] = fetch(session, source)
    return found


def resolve(session: Session, source: Source) -> str:
    """Turn a data source into the path or CID to read. For a dataset, that is a version without any withdrawn rows."""
    return resolve_with_identity(session, source)[0]


def resolve_with_identity(session: Session, source: Source) -> tuple[str, str]:
    """Return the path or CID to read, as `resolve` does, and a second name for the data that no withdrawal changes.

    The second name enters a request's idempotency key. See `CurrentDataset.identity`.
    """
    found = fetch(session, source)
    cid = dataset_cid(found)
    if cid is None:
        return found, found
    dataset = current_dataset(session, cid)
    return dataset.cid, dataset.identity


def fetch(session: Session, source: Source) -> str:
    """Turn a data source into a path or a dataset's CID. What the user names by its CID is fetched from their Kubo."""
    found = look_up(session, source)
    if _campaign_number(source) is not None:  # its CID comes from others, so Kubo must not be asked
        return found
    if cid := dataset_cid(found):
        kubo.fetch_dataset(session, cid)
    return kubo.local_copy(session, found)


def look_up(session: Session, source: Source) -> str:
    """Turn a data source into a path or a CID.

    A campaign becomes the CID of its reviewed dataset. An open one gives what has come so far. For one that has closed,
    this waits for the final scores. That needs a chain and a wallet, unless this home has the campaign's collection.
    """
    check_source("the data", source)
    number = _campaign_number(source)
    if number is None:
        return _name_of(source)
    collections = readable_collections(session)
    require_migrated(collections)
    collection = collections and collections.get(number)
    if not collection:
        return _ask_network_or_bought(session, number)
    if session.has_network and not (session.is_own_host_down or has_nothing_to_score(collection)):
        try:
            session.signer.history.refresh()
            if campaign := current_campaign(session.signer.history, collection):
                return _ask_network(session, campaign, SCORES_PATIENCE_SECONDS)
        except CampaignFailedError:
            raise
        except (HydraError, sqlite3.DatabaseError) as error:
            session.note(f"WARNING: going on with what {collection.path} holds, because: {error}")
    return str(session.run(lambda report: read_collection(session, report, collection)))


def _ask_network_or_bought(session: Session, number: int) -> str:
    try:
        return _ask_network(session, number)
    except (RpcUnavailableError, NoNetworkError, WalletNotFoundError) as error:
        collection = find_bought(session, number)
        if collection is None:
            raise
        session.note(f"WARNING: going on with what {collection.path} holds, because: {error.what}")
    return str(session.run(partial(read_collection, session, collection=collection)))


def _ask_network(session: Session, number: int, patience: float | None = None) -> str:
    client = session.signer
    require_job(client, number, Kind.CAMPAIGN)
    job = client.escrow.job(number)
    if not job.ended_at:
        client.history.refresh()
        if not job.canceled_at and (not job.started_at or client.history.now < job.work_end):
            return str(session.run(lambda report: snapshot(session, report, number)))
        session.note(f"waiting for the end of campaign {number}: {current_phase(client, number)}")
        if patience is not None:
            session.run(lambda _report: _await_end(client, number, patience))
    return str(session.run(lambda report: resume(session, report, number)))


async def _await_end(client: ChainClient, number: int, seconds: float) -> None:
    try:
        await asyncio.wait_for(wait_for(client, number, lambda job: job.ended_at, "its end"), seconds)
    except TimeoutError:
        remedy = f"to wait for them, run: {client.command(f'job wait {number}')}"
        raise HydraError(f"campaign {number} has no final scores yet", remedy=remedy) from None


def _name_of(source: Source) -> str:
    if is_in_memory(source):
        return to_frame(source)
    if isinstance(source, DataHandle):
        return source.as_source()
    return source if isinstance(source, str) else str(source)  # `str` would reduce a `Frame` to its name


def _campaign_number(source: Source) -> int | None:
    """Return the N of `campaign:N`, or None for any other name. Raises InvalidOptionError."""
    name = "" if is_in_memory(source) else _name_of(source)
    if not name.startswith(_CAMPAIGN):
        return None
    digits = name.removeprefix(_CAMPAIGN)
    if not re.fullmatch("[0-9]{1,18}", digits):
        remedy = "see: hydra-node job list"
        raise InvalidOptionError(f"invalid name {name!r}", expected="a number, as in campaign:1", remedy=remedy)
    return int(digits)
