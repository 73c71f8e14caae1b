"""What a name for data stands for. Every command and method resolves `campaign:N` here."""

import re
from os import PathLike
from pathlib import Path

from hydra_node.chain.contracts.lifecycle import current_phase
from hydra_node.chain.enums import Kind
from hydra_node.client.campaigns import Campaign
from hydra_node.client.datasets import Dataset
from hydra_node.client.listing import require_job
from hydra_node.client.session import Session
from hydra_node.errors import InvalidOptionError

Source = str | Path | Campaign | Dataset
"""A file or folder, a hub dataset, a CID, "campaign:N", or a handle."""

_CAMPAIGN = "campaign:"


def name_of(source: object) -> str:
    """Return a source as it would be written on the command line. Raises InvalidOptionError for anything else."""
    match source:
        case Campaign(number=number):
            return f"{_CAMPAIGN}{number}"
        case Dataset(cid=cid):
            return cid
        case str() | PathLike():
            return str(source)
    raise InvalidOptionError(
        f"the data is of type {type(source).__name__}", expected="str or Path or Campaign or Dataset"
    )


def names_in(data: object) -> list[str]:
    """Return the names of one source or of a list of them, and nothing for data in memory."""
    sources = data if isinstance(data, list | tuple) else [data]
    if not all(isinstance(each, Source) for each in sources):
        return []
    return [name_of(each) for each in sources]


def resolve(session: Session, source: Source) -> str:
    """Return the CID of a campaign's reviewed dataset, once the campaign has ended. Any other name stays as it is."""
    name = name_of(source)
    if not name.startswith(_CAMPAIGN):
        return name
    digits = name.removeprefix(_CAMPAIGN)
    if not re.fullmatch("[0-9]{1,18}", digits):
        remedy = "see: hydra-node campaign list"
        raise InvalidOptionError(f"invalid name {name!r}", expected="a number, as in campaign:1", remedy=remedy)
    number = int(digits)
    client = session.signer
    require_job(client, number, Kind.CAMPAIGN)
    if not client.escrow.job(number).ended_at:
        session.note(f"waiting for the end of campaign {number}: {current_phase(client, number)}")
    return Campaign(session, number).wait().cid
