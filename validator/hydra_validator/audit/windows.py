"""Pure functions of chain events: posting windows, fee eligibility and funding."""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from dataclasses import dataclass

from hydra_node.chain.enums import Role
from hydra_node.chain.events.logs import Event


@dataclass(frozen=True, slots=True)
class Window:
    """A settlement round's `RecordPosted` events. `cutoff` is `postSeconds` of chain time after the first one."""

    number: int
    cutoff: int
    posts: tuple[Event, ...]


def windows(posts: Iterable[Event], post_seconds: int) -> list[Window]:
    """Group posts, given in chain order, into windows. The newest window may still be open."""
    found: list[Window] = []
    group: list[Event] = []
    for post in posts:
        if group and post.timestamp > group[0].timestamp + post_seconds:
            found.append(_window(len(found), group, post_seconds))
            group = []
        group.append(post)
    if group:
        found.append(_window(len(found), group, post_seconds))
    return found


def due(found: Sequence[Window], number: int, now: int) -> list[Window]:
    """Return the rounds up to `number`, or nothing while that one is still open at chain time `now`.

    After the newest window follows a round without posts, which pays for late evidence and ends the job.
    """
    if not found:
        return []
    rounds = [*found[: number + 1], *(Window(n, found[-1].cutoff, ()) for n in range(len(found), number + 1))]
    return rounds if now > rounds[-1].cutoff else []


def active_validators(events: Iterable[Event], until: int) -> list[str]:
    """Return the sorted lowercase addresses with active validator stake at chain time `until`.

    Uses events, because RPC nodes may have pruned old state.
    """
    active: dict[str, int] = {}
    thawing: dict[str, int] = {}
    for event in events:
        if event.contract != "StakeManager" or event.timestamp > until:
            continue
        args = event.args
        if "operator" not in args or int(args["role"]) != Role.VALIDATOR or "amount" not in args:
            continue
        who, amount = str(args["operator"]).lower(), int(args["amount"])
        if event.name == "Staked":
            active[who] = active.get(who, 0) + amount
        elif event.name == "WithdrawRequested":
            active[who] = active.get(who, 0) - amount
            thawing[who] = thawing.get(who, 0) + amount
        elif event.name == "Withdrawn":
            thawing[who] = 0
        elif event.name == "Slashed":
            # The contract cuts active stake first.
            active[who] = active.get(who, 0) - amount
            if active[who] < 0:
                thawing[who] = thawing.get(who, 0) + active[who]
                active[who] = 0
    return sorted(who for who, amount in active.items() if amount > 0)


def contradicted(events: Iterable[Event], job_id: int, number: int) -> set[str]:
    """Return the lowercase addresses of the validators that dissented from a round that convicted a trainer.

    Dissent in other rounds costs nothing, because it may only mean that evidence reached a validator at another time.
    `events` are the registry's, in chain order. The last attestation of a settled round is the one that settled it.
    """
    outcomes: dict[str, bytes] = {}
    settled, current, convicted = b"", -1, False
    for event in events:
        if event.args.get("jobId") != job_id or (current := event.args.get("round", current)) != number:
            continue
        convicted = event.name == "TrainerBanned"
        if event.name == "RoundReopened":
            outcomes.clear()
        elif event.name == "Attested":
            settled = bytes(event.args["outcome"])
            outcomes[str(event.args["validator"]).lower()] = settled
    return {who for who, outcome in outcomes.items() if convicted and outcome != settled}


@dataclass(frozen=True, slots=True)
class Overturned:
    """The lowercase addresses that backed settlements which a jury found false, and those that these had banned."""

    liars: frozenset[str]
    victims: frozenset[str]


def overturned(events: Iterable[Event], job_id: int) -> Overturned:
    """Return the parties to a job's overturned settlements, given the registry's events in chain order."""
    attested: dict[str, bytes] = {}
    settled = b""
    backers: set[str] = set()
    banned: set[str] = set()
    liars: set[str] = set()
    victims: set[str] = set()
    for event in events:
        if event.args.get("jobId") != job_id:
            continue
        if event.name == "Attested":
            settled = bytes(event.args["outcome"])
            attested[str(event.args["validator"]).lower()] = settled
        elif event.name == "RoundSettled":
            backers, banned = {who for who, outcome in attested.items() if outcome == settled}, set()
        elif event.name == "TrainerBanned":
            banned.add(str(event.args["trainer"]).lower())
        elif event.name == "RoundReopened" and event.args["wrong"]:
            liars |= backers
            victims |= banned
    return Overturned(frozenset(liars), frozenset(victims))


def funded(events: Iterable[Event], job_id: int, until: int) -> int:
    """Return a job's deposits minus refunds at chain time `until`, in wei."""
    total = 0
    for event in events:
        if event.contract != "JobEscrow" or event.timestamp > until or event.args.get("jobId") != job_id:
            continue
        if event.name in {"JobOpened", "ToppedUp"}:
            total += int(event.args["amount"])
        elif event.name == "Refunded":
            total -= int(event.args["amount"])
    return total


def _window(number: int, group: Sequence[Event], post_seconds: int) -> Window:
    return Window(number, group[0].timestamp + post_seconds, tuple(group))
