"""Find the job or campaign that an equal request has opened, so that repeating a request escrows nothing more."""

import hashlib
import json
from collections.abc import Mapping
from pathlib import Path
from typing import Any

from hydra_node.chain.amounts import Currency
from hydra_node.chain.contracts import actions
from hydra_node.chain.contracts.lifecycle import current_phase, display_name
from hydra_node.chain.enums import Kind
from hydra_node.events import Notice, Topic
from hydra_node.session.session import Session
from hydra_node.system.options import options_of


def request_key(request: Any, currency: Currency, *inputs: str, **replaced: object) -> str:
    """Hash a request for a job or campaign into a key, by which a repeated request avoids paying twice.

    The transaction cannot serve as its own key, because the machine's measured speed enters the terms. The key is
    therefore a digest of what the user asked for.

    Args:
        request: An instance of `Options`. Fields at their default are omitted, so that new options change no key.
        currency: The currency of the request's amounts, which count by their value and not by their spelling.
        *inputs: The names of the fields that may hold paths, which then count by their files' contents.
        **replaced: Values to use in place of some fields, such as those that JSON cannot hold.
    """
    chosen = _chosen(request, currency, replaced)
    for name in chosen.keys() & inputs:
        sources = chosen[name] if isinstance(chosen[name], tuple) else [chosen[name]]
        chosen[name] = [_contents(each) or each for each in sources]
    return hashlib.sha256(json.dumps(chosen, sort_keys=True, default=str).encode()).hexdigest()


def _chosen(options: Any, currency: Currency, replaced: Mapping[str, object]) -> dict[str, Any]:
    """Return the fields of an `Options` instance that differ from their defaults, in a canonical form."""
    chosen = {}
    for each in options_of(type(options)).values():
        value = replaced.get(each.name, getattr(options, each.name))
        if each.is_section:
            value = _chosen(value, currency, {})
        elif each.is_amount and value != "":
            value = currency.parse(str(value))
        value = _canonical(value)
        if value not in (each.default, {}):
            chosen[each.name] = value
    return chosen


def _canonical(value: Any) -> Any:
    """Give equal values one form: an edit from 2 to 2.0 must not escrow a second reward."""
    match value:
        case float() if value.is_integer():
            return int(value)
        case list() | tuple():
            return tuple(map(_canonical, value))
        case Mapping():
            return {name: _canonical(part) for name, part in value.items()}
    return value


def _contents(source: str | Path) -> dict[str, str]:
    """Return the digests of the files at or below a path by name. Hidden files do not count."""
    path = Path(source).expanduser()
    names = (each.relative_to(path) for each in (path, *path.rglob("*")) if each.is_file())
    digests = {}
    for name in names:
        if not any(part.startswith(".") for part in name.parts):
            with (path / name).open("rb") as file:
                digests[name.as_posix()] = hashlib.file_digest(file, "sha256").hexdigest()
    return digests


def resume_opening(session: Session, key: str) -> int | None:
    """Return the ID of the job or campaign that an earlier request with this idempotency `key` has opened, or None.

    If there is one, the user is told that nothing more is paid.
    """
    client = session.signer
    number = actions.resume_opening(client, key)
    if number is None:
        return None
    job = client.escrow.job(number)
    name = display_name(job.kind, number)
    text = (
        f"this request has already opened {name} ({current_phase(client, number)}), so nothing "
        "more is opened or paid; to open another, add --request-id with a new name"
    )
    details = {"reward_wei": job.reward, "resumed": True}
    if job.kind == Kind.CAMPAIGN:
        session.report(Notice(text, Topic.CAMPAIGN_CREATED, job=number, details=details | {"campaign": number}))
    else:
        session.report(Notice(text, Topic.JOB_CREATED, job=number, details=details))
    return number
