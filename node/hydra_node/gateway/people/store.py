"""The people who use a hosted network's page, in files that the page and the organizer's commands share.

A person is identified by the secret in a link, and not by anything that a browser stores. The host keeps the key of the
person's account, which never leaves the host. Replacing the secret therefore takes everything from the old link, while
the person keeps the account with its rows, its credits and the right to withdraw.
"""

import contextlib
import hashlib
import itertools
import re
import secrets
import unicodedata
from collections.abc import Iterable, Iterator, Sequence
from dataclasses import dataclass, field
from datetime import UTC, datetime
from enum import StrEnum, auto
from pathlib import Path
from typing import Self

from msgspec.structs import replace

from hydra_node.chain.wallet.keystore import Wallet
from hydra_node.errors import HydraError
from hydra_node.gateway.people.copies import PeopleFiles, PersonRow, hash_secret, time_after, with_later_changes

MAX_NAME_LENGTH = 40
_JOINERS = "\u200c\u200d"  # invisible, but Persian and Indic scripts need them to spell names
# Python calls these printable, but they show nothing: fillers, variation selectors, and the blank pattern of Braille.
_BLANKS = "\u034f\u115f\u1160\u17b4\u17b5\u180b-\u180f\u2800\u3164\ufe00-\ufe0f\uffa0\U000e0100-\U000e01ef"


class PersonState(StrEnum):
    """What a person may do on a host's page.

    A newcomer may only give data, because anybody can scan a group's code twice. Once the organizer has confirmed them,
    they may also check others' recordings and compute. A removed person may only withdraw what they gave.
    """

    UNCONFIRMED = auto()  # may give data
    CONFIRMED = auto()
    REMOVED = auto()  # may only withdraw


@dataclass(frozen=True, slots=True)
class Person:
    """Somebody who has joined a hosted network through its web page, typically on a phone.

    Attributes:
        number: Counts the people from 1, in the order in which they have joined.
        name: What the person has chosen to be called. It is unique, whatever the case of its letters.
        state: What the person may do.
        invitation: The number of the invitation with which the person has joined.
        account: The checksummed address under which the person's data is submitted and paid.
        key: The private key of that account, which only the host has.
        secret: The part of the person's link that proves who they are.
    """

    number: int
    name: str
    state: PersonState
    invitation: int
    account: str
    key: bytes = field(repr=False)
    secret: str = field(repr=False)

    def link(self, page_url: str) -> str:
        """Return the secret URL that opens the page at `page_url` as this person, in any browser.

        The secret is in the fragment, which browsers do not send, so it appears in no server's log.
        """
        return f"{page_url.rstrip('/')}/#person={self.secret}"


class _Index:
    """The people of one version of the table, by what requests look them up."""

    def __init__(self, rows: Sequence[PersonRow]) -> None:
        self.rows = rows
        self.people = [_person(each) for each in rows]
        self.by_secret_hash = {row.secret_hash: person for row, person in zip(rows, self.people, strict=True)}
        self.by_account = {each.account: each for each in self.people}


class PeopleStore:
    """The people who have joined one hosted network's page, with their names, secrets and keys.

    Create it with `opened`. Any thread may call the methods. When a method returns, its change is on disk in two files,
    of which either is enough, and other processes see it.
    """

    def __init__(self, files: PeopleFiles) -> None:
        self._files = files
        self._index = _Index(())

    @classmethod
    @contextlib.contextmanager
    def opened(cls, file: Path) -> Iterator[Self]:
        """Open or create the database of people at `file`, and its copy beside it, for the duration of the context.

        If one of the two is damaged or missing, it is written again. Raises HydraError if neither can be read.
        """
        yield cls(PeopleFiles(file))

    def everybody(self) -> list[Person]:
        """Return all people, including the removed ones, in the order in which they have joined."""
        return list(self._current().people)

    def count(self) -> int:
        """Return the number of people who have not been removed."""
        return sum(each.state is not PersonState.REMOVED for each in self._current().people)

    def with_secret(self, secret: str) -> Person | None:
        """Return the person whose current link has this untrusted secret, if there is one."""
        return self._current().by_secret_hash.get(hash_secret(secret))

    def with_account(self, account: str) -> Person | None:
        """Return the person whose account has this checksummed address, if there is one."""
        return self._current().by_account.get(account)

    def with_attempt(self, name: str, attempt: str) -> Person | None:
        """Return the person who has joined with this name and `attempt`, unless their link has been replaced since."""
        return self.with_secret(_secret_of_attempt(name, attempt)) if attempt else None

    def named(self, name: str) -> Person:
        """Find a person by their name, in any case of letters, or by their number.

        Raises HydraError if there is none.
        """
        folded = fold_name(name)
        for row in self._files.rows():
            if folded in (row.folded_name, str(row.number)):
                return _person(row)
        raise HydraError(f"there is no person {name[:80]!r}", remedy="see: hydra-node people list")

    def join(self, name: str, invitation: int, places: int, attempt: str = "") -> Person:
        """Add a newcomer who has given consent, as an unconfirmed person with a new account and a new secret link.

        Args:
            name: The name that the newcomer has typed.
            invitation: The number of the invitation whose code they have scanned.
            places: How many people that invitation admits in total. A removed person still counts, or they could come
                back at once under a new name.
            attempt: A random secret of the newcomer's browser, with which `with_attempt` finds the person if the answer
                does not reach that browser.

        Raises:
            HydraError: The invitation is full, or the name is taken or unusable. The message is for the newcomer.
        """
        name = _clean_name(name)
        key = secrets.token_bytes(32)
        secret = _secret_of_attempt(name, attempt) if attempt else _new_secret()
        credentials = (Wallet.from_key(key).address, key, secret, hash_secret(secret))
        with self._files.changing() as rows:
            # Counted under the lock, so that two newcomers cannot both take the last place.
            if sum(each.invitation == invitation for each in rows) >= places:
                raise HydraError("This code has admitted as many people as it can. Ask the organizer for a new one.")
            if fold_name(name) in {each.folded_name for each in rows}:
                raise HydraError(
                    "This name is taken. If it is yours, open your own link, or ask the organizer for it. "
                    "Otherwise, add something to the name."
                )
            now = f"{datetime.now(UTC):%Y-%m-%d %H:%M:%S}"
            row = PersonRow(
                _next_number(rows), name, PersonState.UNCONFIRMED, invitation, *credentials, fold_name(name), now
            )
            rows.append(row)
        return _person(row)

    def set_state(self, people: Iterable[Person], state: PersonState) -> None:
        """Give these people a new state, such as confirmed or removed, all at once."""
        accounts = {each.account for each in people}
        with self._files.changing() as rows:
            for index, row in enumerate(rows):
                if row.account in accounts:
                    rows[index] = replace(row, state=state, state_changed_at=time_after(row.state_changed_at))

    def replace_link(self, person: Person) -> Person:
        """Give a person a new secret link, and return the person with it.

        The old link stops working, and the account stays.
        """
        secret = _new_secret()
        with self._files.changing() as rows:
            index = [each.account for each in rows].index(person.account)
            now = time_after(rows[index].link_changed_at)
            rows[index] = replace(rows[index], secret=secret, secret_hash=hash_secret(secret), link_changed_at=now)
        return _person(rows[index])

    def merge(self, other: PeopleStore) -> None:
        """Add the people of another store of the same network, such as a backup's, and lose nothing that is newer here.

        A person whom both have keeps the later state and the later link, but one who is removed here stays removed. If
        an added person's number or name now belongs to somebody else, they get the next number, or a name like "Ada 2".
        """
        theirs = other._files.rows()
        with self._files.changing() as rows:
            positions = {each.account: index for index, each in enumerate(rows)}
            for row in theirs:
                if (index := positions.get(row.account)) is not None:
                    is_removed = rows[index].state == PersonState.REMOVED
                    rows[index] = with_later_changes(
                        rows[index], replace(row, state_changed_at=0) if is_removed else row
                    )
            numbers = {each.number for each in rows}
            # Those who can keep their numbers come first, so that nobody else is given one of those.
            for row in sorted(theirs, key=lambda each: each.number in numbers):
                if row.account not in positions:
                    rows.append(_beside(rows, row))
            rows.sort(key=lambda each: each.number)

    def copy_to(self, file: Path) -> None:
        """Write a consistent copy of the people to a new database at `file`, with its second file beside it.

        Other processes may change the people meanwhile. `opened(file)` opens the copy.
        """
        self._files.copy_to(file)

    def _current(self) -> _Index:
        index, rows = self._index, self._files.rows()
        if index.rows is not rows:
            index = self._index = _Index(rows)
        return index


def _person(row: PersonRow) -> Person:
    return Person(row.number, row.name, PersonState(row.state), row.invitation, row.account, row.key, row.secret)


def _next_number(rows: Sequence[PersonRow]) -> int:
    return max((each.number for each in rows), default=0) + 1


def _beside(rows: Sequence[PersonRow], row: PersonRow) -> PersonRow:
    """Return a person's row with a number and a name that none of `rows` has."""
    taken = {each.folded_name for each in rows}
    names = itertools.chain([row.name], (f"{row.name[: MAX_NAME_LENGTH - 4]} {count}" for count in itertools.count(2)))
    name = next(each for each in names if fold_name(each) not in taken)
    number = _next_number(rows) if any(each.number == row.number for each in rows) else row.number
    return replace(row, number=number, name=name, folded_name=fold_name(name))


def _clean_name(typed: str) -> str:
    """Return a name with single spaces. Raises HydraError if it could mislead the organizer who reads it.

    Control characters could rewrite a terminal, or reverse the text around the name. A name that begins with a letter
    cannot be taken for a person's number, a command's option or a spreadsheet's formula.
    """
    name = " ".join(unicodedata.normalize("NFC", typed).split())
    is_visible = all(each.isprintable() or each in _JOINERS for each in name)
    if not (is_visible and fold_name(name)[:1].isalpha() and len(name) <= MAX_NAME_LENGTH):
        raise HydraError("Give a name that begins with a letter, and has at most 40 characters.")
    return name


def fold_name(name: str) -> str:
    """Normalize a person's name for comparison, so that case and invisible characters make no difference."""
    visible = re.sub(f"[{_JOINERS}{_BLANKS}]", "", name)
    return " ".join(unicodedata.normalize("NFKC", visible).casefold().split())


def _new_secret() -> str:
    return secrets.token_hex(16)


def _secret_of_attempt(name: str, attempt: str) -> str:
    # With the name in it, the next person on a shared phone does not become the one whose answer was lost.
    return hashlib.sha256(f"{attempt} {fold_name(name)}".encode(errors="replace")).hexdigest()[:32]
