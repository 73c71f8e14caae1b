"""What a name for data stands for. Every command and method resolves `campaign:N` here."""

import re
from collections.abc import Sequence
from os import PathLike
from pathlib import Path
from typing import Protocol, runtime_checkable

from hydra_node.chain.contracts.lifecycle import current_phase
from hydra_node.chain.enums import Kind
from hydra_node.errors import HydraError, InvalidOptionError
from hydra_node.protocol.campaigns.item_schema import ItemSchema
from hydra_node.protocol.campaigns.languages import NO_LANGUAGE
from hydra_node.roles.participant.campaign_status import campaign_status
from hydra_node.roles.participant.listing import require_job
from hydra_node.roles.sponsor.campaigns.follow import resume
from hydra_node.session.session import Session


@runtime_checkable
class DataHandle(Protocol):
    """A `Campaign` or a `Dataset` of the Python API."""

    def as_source(self) -> str: ...


Source = str | Path | DataHandle
"""A file or folder, a hub dataset, a CID, "campaign:N", or a handle."""

_CAMPAIGN = "campaign:"


def name_of(source: object) -> str:
    """Return a source as it would be written on the command line. Raises InvalidOptionError for anything else."""
    match source:
        case DataHandle():
            return source.as_source()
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
    number = _campaign_number(source)
    if number is None:
        return name_of(source)
    client = session.signer
    require_job(client, number, Kind.CAMPAIGN)
    if not client.escrow.job(number).ended_at:
        session.note(f"waiting for the end of campaign {number}: {current_phase(client, number)}")
    return str(session.run(lambda report: resume(session, report, number)))


def declared_languages(session: Session, reference: Source, schema: ItemSchema, given: Sequence[str]) -> Sequence[str]:
    """Return the `given` languages or, without any, those of the campaign that `reference` names. Raises HydraError.

    That campaign may have bought too few texts in a language for its dataset to show that the language is wanted.
    """
    number = _campaign_number(reference)
    if given or number is None or schema.modality != "text":
        return given
    policy = campaign_status(session, number).policy
    if policy is None:
        raise HydraError(f"no peer says which languages campaign {number} accepted", remedy="pass --language")
    return [code for code in policy.languages if code != NO_LANGUAGE]  # which can be found, but not declared


def _campaign_number(source: Source) -> int | None:
    """Return the N of `campaign:N`, or None for any other name. Raises InvalidOptionError."""
    name = name_of(source)
    if not name.startswith(_CAMPAIGN):
        return None
    digits = name.removeprefix(_CAMPAIGN)
    if not re.fullmatch("[0-9]{1,18}", digits):
        remedy = "see: hydra-node job list"
        raise InvalidOptionError(f"invalid name {name!r}", expected="a number, as in campaign:1", remedy=remedy)
    return int(digits)
