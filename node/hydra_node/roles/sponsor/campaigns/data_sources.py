"""What a name for data stands for. Every command and method resolves `campaign:N` here."""

import re
from os import PathLike
from pathlib import Path
from typing import Any, Protocol, runtime_checkable

from hydra_node.chain.contracts.lifecycle import current_phase
from hydra_node.chain.enums import Kind
from hydra_node.datasets.importing import dataset_cid
from hydra_node.errors import InvalidOptionError
from hydra_node.roles.participant.datasets import current_dataset
from hydra_node.roles.participant.listing import require_job
from hydra_node.roles.sponsor.campaigns.follow import resume, snapshot
from hydra_node.session.session import Session


@runtime_checkable
class DataHandle(Protocol):
    """A `Campaign` or a `Dataset` of the Python API."""

    def as_source(self) -> str: ...


Source = str | Path | DataHandle
"""A file or folder, a CID, "campaign:N" or a handle."""

_CAMPAIGN = "campaign:"


def check_source(option: str, source: object) -> None:
    """Raise InvalidOptionError unless the value of an option is a `Source`."""
    if not isinstance(source, str | PathLike | DataHandle):
        raise InvalidOptionError(
            f"{option} is of type {type(source).__name__}",
            expected="str or Path, or a Campaign or Dataset handle",
            remedy="save the rows as a file, as with .to_parquet(); arrays need your own module as a job's model",
        )


def as_list(data: object) -> list[Any]:
    """Return one source, or a list or tuple of them, as a list."""
    return list(data) if isinstance(data, list | tuple) else [data]


def look_up_all(session: Session, data: object) -> dict[str, str]:
    """`look_up` one source or a list of them. The keys are the names that messages use."""
    return {_name_of(source): look_up(session, source) for source in as_list(data)}


def resolve(session: Session, source: Source) -> str:
    """`look_up` a source whose rows will be read. A dataset loses those that have been withdrawn."""
    return resolve_with_identity(session, source)[0]


def resolve_with_identity(session: Session, source: Source) -> tuple[str, str]:
    """`resolve` a source, and also return what stands for it in a request's key. See `CurrentDataset.identity`."""
    found = look_up(session, source)
    cid = dataset_cid(found)
    if cid is None:
        return found, found
    dataset = current_dataset(session, cid)
    return dataset.cid, dataset.identity


def look_up(session: Session, source: Source) -> str:
    """Return a source in the form that the readers take. Only a campaign needs a chain and a wallet.

    A campaign becomes the CID of its reviewed dataset. An open one gives what has come so far. For one that has closed,
    this waits for the final scores.
    """
    check_source("the data", source)
    number = _campaign_number(source)
    if number is None:
        return _name_of(source)
    client = session.signer
    require_job(client, number, Kind.CAMPAIGN)
    job = client.escrow.job(number)
    if not job.ended_at:
        client.history.refresh()
        if not job.canceled_at and (not job.started_at or client.history.now < job.work_end):
            return str(session.run(lambda report: snapshot(session, report, number)))
        session.note(f"waiting for the end of campaign {number}: {current_phase(client, number)}")
    return str(session.run(lambda report: resume(session, report, number)))


def _name_of(source: Source) -> str:
    return source.as_source() if isinstance(source, DataHandle) else str(source)


def _campaign_number(source: Source) -> int | None:
    """Return the N of `campaign:N`, or None for any other name. Raises InvalidOptionError."""
    name = _name_of(source)
    if not name.startswith(_CAMPAIGN):
        return None
    digits = name.removeprefix(_CAMPAIGN)
    if not re.fullmatch("[0-9]{1,18}", digits):
        remedy = "see: hydra-node job list"
        raise InvalidOptionError(f"invalid name {name!r}", expected="a number, as in campaign:1", remedy=remedy)
    return int(digits)
