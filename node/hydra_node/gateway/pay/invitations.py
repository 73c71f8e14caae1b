"""The invitations with which the operator of a public gateway admits the devices that may compute gradients.

An invitation is a link with a secret, and admits the first key that presents the secret. If that device returns a false
result, the operator bears the loss. Each function takes the connection of a `BrowserLedger.transaction`.
"""

import hashlib
import secrets
import sqlite3
from dataclasses import dataclass
from enum import StrEnum, auto

from hydra_node.errors import HydraError

SCHEMA = """
CREATE TABLE IF NOT EXISTS invitations (
    number INTEGER PRIMARY KEY, secret_hash BLOB UNIQUE, signer TEXT DEFAULT '', revoked INTEGER DEFAULT 0
);
CREATE INDEX IF NOT EXISTS invitations_by_signer ON invitations (signer);
CREATE TABLE IF NOT EXISTS page (url TEXT);
"""


class InvitationState(StrEnum):
    """Whether an invitation to compute for a gateway is still unused, is bound to a device, or has been revoked."""

    UNUSED = auto()
    USED = auto()
    REVOKED = auto()


@dataclass(frozen=True, slots=True)
class Invitation:
    """An invitation with which a gateway's operator lets one device compute.

    Attributes:
        number: The invitation's ID.
        state: Whether the invitation is unused, in use or revoked.
        signer: The address of the key that has used it, if any.
        link: The URL that the device opens. It is known only when the invitation is made.
    """

    number: int
    state: InvitationState = InvitationState.UNUSED
    signer: str = ""
    link: str = ""


def remember_page(db: sqlite3.Connection, url: str) -> None:
    """Store the URL of the gateway's page in its ledger, so that another process can make invitation links."""
    db.execute("DELETE FROM page")
    db.execute("INSERT INTO page VALUES (?)", (url,))


def page_url(db: sqlite3.Connection) -> str:
    """Return the URL at which the gateway last served its page. Raises HydraError if the gateway has never run."""
    page = db.execute("SELECT url FROM page").fetchone()
    if page is None:
        remedy = "start `hydra-node gateway` first, with the same --wallet and --data-dir"
        raise HydraError("this wallet has not run a gateway on this network", remedy=remedy)
    return str(page[0])


def create(db: sqlite3.Connection) -> Invitation:
    """Create an invitation for one device to compute for the gateway, and return it with its secret link.

    The database stores only a hash of the secret, so the link cannot be shown again.

    Raises:
        HydraError: The gateway has never run, so its URL is unknown.
    """
    url = page_url(db)
    secret = secrets.token_hex(16)
    number = db.execute("INSERT INTO invitations (secret_hash) VALUES (?)", (_hash(secret),)).lastrowid
    assert number is not None
    # Browsers do not send a fragment, so the secret stays out of a proxy's log.
    return Invitation(number, link=f"{url}#invitation={secret}")


def redeem(db: sqlite3.Connection, secret: str, signer: str) -> None:
    """Bind the invitation with this `secret` to the browser with the address `signer`, which may then compute.

    Safe to repeat.

    Raises:
        HydraError: The invitation is unknown, revoked, or bound to another browser. The message is for the visitor.
    """
    update = "UPDATE invitations SET signer = ? WHERE secret_hash = ? AND signer IN ('', ?) AND NOT revoked"
    if not db.execute(update, (signer, _hash(secret), signer)).rowcount:
        raise HydraError("This invitation was used in another browser, or is revoked or incomplete. Ask for a new one.")


def is_invited(db: sqlite3.Connection, signer: str) -> bool:
    """Return whether the browser with the address `signer` has redeemed an invitation that is not revoked."""
    found = db.execute("SELECT 1 FROM invitations WHERE signer = ? AND NOT revoked", (signer,))
    return found.fetchone() is not None


def revoke(db: sqlite3.Connection, number: int) -> None:
    """Revoke the invitation with this number. A device that has used it keeps its pay, but gets no more work.

    Raises:
        HydraError: There is no such invitation.
    """
    invitation = next((each for each in list_all(db) if each.number == number), None)
    if invitation is None:
        raise HydraError(f"there is no invitation {number}", remedy="see: hydra-node device list")
    if invitation.state is InvitationState.USED:
        revoke_key(db, invitation.signer)  # a device that has opened two links would otherwise stay trusted
    db.execute("UPDATE invitations SET revoked = 1 WHERE number = ?", (number,))


def revoke_key(db: sqlite3.Connection, signer: str) -> None:
    """Revoke all invitations to compute that the browser with the address `signer` has redeemed, if there are any."""
    db.execute("UPDATE invitations SET revoked = 1 WHERE signer = ?", (signer,))


def list_all(db: sqlite3.Connection) -> list[Invitation]:
    """Return all of a gateway's invitations for devices, oldest first, without their secret links."""
    found = []
    for number, signer, is_revoked in db.execute("SELECT number, signer, revoked FROM invitations"):
        state = InvitationState.USED if signer else InvitationState.UNUSED
        if is_revoked:
            state = InvitationState.REVOKED
        found.append(Invitation(number, state, signer))
    return found


def _hash(secret: str) -> bytes:
    return hashlib.sha256(secret.encode()).digest()
