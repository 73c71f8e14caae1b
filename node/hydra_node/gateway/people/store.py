"""The people who use a hosted network's page, in an SQLite file that the page and the organizer's commands share.

A person is identified by the secret in a link, and not by anything that a browser stores. The host keeps the key of the
person's account, which never leaves the host. Replacing the secret therefore takes everything from the old link, while
the person keeps the account with its rows, its credits and the right to withdraw.
"""

import contextlib
import hashlib
import re
import secrets
import sqlite3
import threading
import unicodedata
from collections.abc import Iterable, Iterator
from dataclasses import dataclass, field
from enum import StrEnum, auto
from pathlib import Path
from typing import Self

from hydra_node.chain.wallet.keystore import Wallet
from hydra_node.errors import HydraError
from hydra_node.system.database import open_database, transaction

MAX_NAME_LENGTH = 40
_JOINERS = "\u200c\u200d"  # invisible, but Persian and Indic scripts need them to spell names
# Python calls these printable, but they show nothing: fillers, variation selectors, and the blank pattern of Braille.
_BLANKS = "\u034f\u115f\u1160\u17b4\u17b5\u180b-\u180f\u2800\u3164\ufe00-\ufe0f\uffa0\U000e0100-\U000e01ef"
# A secret is looked up by its hash, so that the time of a search tells nothing about the secrets.
_SCHEMA = """CREATE TABLE IF NOT EXISTS people (
    number INTEGER PRIMARY KEY, name TEXT, state TEXT, invitation INTEGER, account TEXT, key BLOB, secret TEXT,
    secret_hash BLOB UNIQUE, folded_name TEXT UNIQUE, consented_at TEXT DEFAULT CURRENT_TIMESTAMP
);"""
_INSERT = """INSERT INTO people (name, state, invitation, account, key, secret, secret_hash, folded_name)
VALUES (?, ?, ?, ?, ?, ?, ?, ?)"""
_SELECT = "SELECT number, name, state, invitation, account, key, secret FROM people"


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


class PeopleStore:
    """The database of the people who have joined one hosted network's page, with their names, secrets and keys.

    Create it with `opened`. Any thread may call the methods, and a change is on disk when its method returns.
    """

    def __init__(self, reader: sqlite3.Connection, writer: sqlite3.Connection) -> None:
        # With a connection of its own, a read never waits for a write to reach the disk. Every request makes one.
        self._reader = reader
        self._reading = threading.Lock()
        self._writer = writer
        self._writing = threading.Lock()

    @classmethod
    @contextlib.contextmanager
    def opened(cls, file: Path) -> Iterator[Self]:
        """Open or create the database of people for the duration of the context.

        Raises HydraError if the file is damaged.
        """
        with contextlib.ExitStack() as stack:
            try:
                # The file holds private keys, and SQLite would create it readable for other users.
                file.touch(mode=0o600)
                writer = stack.enter_context(contextlib.closing(open_database(file, [_SCHEMA])))
                reader = stack.enter_context(contextlib.closing(open_database(file, [_SCHEMA])))
            except sqlite3.Error as error:
                remedy = "free some disk space, or restore the file from a backup"
                raise HydraError(f"cannot open {file} ({error})", remedy=remedy) from error
            yield cls(reader, writer)

    def everybody(self) -> list[Person]:
        """Return all people, including the removed ones, in the order in which they have joined."""
        return self._find("ORDER BY number")

    def count(self) -> int:
        """Return the number of people who have not been removed."""
        with self._reading:
            query = "SELECT count(*) FROM people WHERE state != ?"
            return int(self._reader.execute(query, (PersonState.REMOVED,)).fetchone()[0])

    def with_secret(self, secret: str) -> Person | None:
        """Return the person whose current link has this untrusted secret, if there is one."""
        return next(iter(self._find("WHERE secret_hash = ?", _hash(secret))), None)

    def with_account(self, account: str) -> Person | None:
        """Return the person whose account has this checksummed address, if there is one."""
        return next(iter(self._find("WHERE account = ?", account)), None)

    def named(self, name: str) -> Person:
        """Find a person by their name, in any case of letters, or by their number.

        Raises HydraError if there is none.
        """
        found = self._find("WHERE folded_name = ?1 OR CAST(number AS TEXT) = ?1", fold_name(name))
        if not found:
            raise HydraError(f"there is no person {name[:80]!r}", remedy="see: hydra-node people list")
        return found[0]

    def join(self, name: str, invitation: int, places: int) -> Person:
        """Add a newcomer who has given consent, as an unconfirmed person with a new account and a new secret link.

        Args:
            name: The name that the newcomer has typed.
            invitation: The number of the invitation whose code they have scanned.
            places: How many people that invitation admits in total. A removed person still counts, or they could come
                back at once under a new name.

        Raises:
            HydraError: The invitation is full, or the name is taken or unusable. The message is for the newcomer.
        """
        name = _clean_name(name)
        key, secret = secrets.token_bytes(32), _new_secret()
        account = Wallet.from_key(key).address
        with self._changing() as db:
            # Counted within the transaction, so that two newcomers cannot both take the last place.
            [joined] = db.execute("SELECT count(*) FROM people WHERE invitation = ?", (invitation,)).fetchone()
            if joined >= places:
                raise HydraError("This code has admitted as many people as it can. Ask the organizer for a new one.")
            if db.execute("SELECT 1 FROM people WHERE folded_name = ?", (fold_name(name),)).fetchone():
                raise HydraError(
                    "This name is taken. If it is yours, open your own link, or ask the organizer for it. "
                    "Otherwise, add something to the name."
                )
            row = (name, PersonState.UNCONFIRMED, invitation, account, key, secret, _hash(secret), fold_name(name))
            db.execute(_INSERT, row)
        return self.named(name)

    def set_state(self, people: Iterable[Person], state: PersonState) -> None:
        """Give these people a new state, such as confirmed or removed, in one transaction."""
        with self._changing() as db:
            db.executemany("UPDATE people SET state = ? WHERE number = ?", [(state, each.number) for each in people])

    def replace_link(self, person: Person) -> Person:
        """Give a person a new secret link, and return the person with it.

        The old link stops working, and the account stays.
        """
        secret = _new_secret()
        with self._changing() as db:
            row = (secret, _hash(secret), person.number)
            db.execute("UPDATE people SET secret = ?, secret_hash = ? WHERE number = ?", row)
        return self.named(person.name)

    def _find(self, condition: str, *values: object) -> list[Person]:
        with self._reading:
            rows = self._reader.execute(f"{_SELECT} {condition}", values).fetchall()
        return [Person(number, name, PersonState(state), *rest) for number, name, state, *rest in rows]

    @contextlib.contextmanager
    def _changing(self) -> Iterator[sqlite3.Connection]:
        try:
            with self._writing, transaction(self._writer) as db:
                yield db
        except sqlite3.OperationalError as error:
            raise HydraError(f"the host cannot save this ({error})", remedy="free some disk space on it") from error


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


def _hash(secret: str) -> bytes:
    return hashlib.sha256(secret.encode(errors="replace")).digest()
