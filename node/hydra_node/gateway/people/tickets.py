"""The *tickets* with which a person answers a recording that the host's page has played to them.

The page signs a ticket for one person, and it is valid from the moment at which the recording can have been played to
its end. The page stores no tickets, so a text that is being typed outlasts a restart of the host.
"""

import hmac
import time
from typing import Literal, NamedTuple

from hydra_node.collection.folder import Collection
from hydra_node.gateway.people.store import Person

TICKET_SECONDS = 30 * 86_400
"""For how long an answer that was begun can still be sent."""
PLAYED_SHARE = 0.9
"""The share of a recording's length that must pass before a person can judge it. It is below 1, since clocks differ."""
PLAY_FIRST = "First play the recording to its end."


class TicketSigner(NamedTuple):
    """Makes and reads the tickets with which a `person` gives a `collection` one `kind` of answer."""

    kind: Literal["text", "vote"]
    person: Person
    collection: Collection

    def issue(self, clip: str, since: float, seconds: float) -> str:
        """Return the ticket for the file `clip`, which lasts so many `seconds` from the Unix time `since`."""
        return self._sign(clip, int(1000 * (since + PLAYED_SHARE * seconds)))

    def read(self, ticket: str) -> tuple[str, float] | None:
        """Return a ticket's clip and for how many seconds the ticket has been valid, or None if it is forged or old."""
        clip, _, rest = ticket.partition(" ")
        moment = rest.partition(" ")[0]
        valid_from = int(moment) if moment.isascii() and moment.isdecimal() else 0
        age = time.time() - valid_from / 1000
        is_genuine = hmac.compare_digest(ticket.encode(), self._sign(clip, valid_from).encode())
        return (clip, age) if is_genuine and age <= TICKET_SECONDS else None

    def _sign(self, clip: str, valid_from: int) -> str:
        signed = f"{self.kind} {self.person.secret} {self.collection.number} {clip} {valid_from}".encode()
        return f"{clip} {valid_from} {hmac.digest(self.person.key, signed, 'sha256').hex()[:32]}"
