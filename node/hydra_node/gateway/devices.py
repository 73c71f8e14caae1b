"""An operator's handle on the devices that may compute for its gateway."""

import contextlib
import sqlite3
from collections.abc import Iterator

from hydra_node.client.client import Client
from hydra_node.errors import InvalidOptionError
from hydra_node.gateway.pay import invitations
from hydra_node.gateway.pay.invitations import Invitation
from hydra_node.gateway.pay.ledger import BrowserLedger, ledger_path
from hydra_node.gateway.server import is_loopback
from hydra_node.session.node import WalletNode
from hydra_node.system.terminal import pluralize

MAX_AT_ONCE = 256


class GatewayDevices:
    """Invites devices to the gateway of a `client`'s wallet. A running gateway applies changes from its next step."""

    def __init__(self, client: Client) -> None:
        self._session = client.session

    def invite(self, count: int = 1) -> list[Invitation]:
        """Make links, each of which serves one device. A false result of such a device can cost you a job's stake.

        Args:
            count: The number of invitations to create.

        Raises:
            HydraError: An argument is invalid, the user declines, or this wallet has never run a gateway.
        """
        if not 1 <= count <= MAX_AT_ONCE:
            raise InvalidOptionError(f"cannot invite {count} devices", expected=f"1 to {MAX_AT_ONCE}")
        with self._transaction() as db:
            url = invitations.page_url(db)
        if is_loopback(url):
            self._session.note(
                f"only this computer can open {url}; for phones, first restart the gateway with --web 0.0.0.0:8480"
            )
        self._session.confirm(
            f"Invite {pluralize(count, 'device')}?"
            " An invited device that lies can cost you a job's stake, and you get nothing back."
        )
        with self._transaction() as db:
            return [invitations.create(db) for _ in range(count)]

    def invitations(self) -> list[Invitation]:
        """Return all invitations, without their links. Raises HydraError if this wallet has never run a gateway."""
        with self._transaction() as db:
            return invitations.list_all(db)

    def revoke(self, number: int) -> None:
        """End an invitation. A device that has used it keeps its pay, and gets no more work. Raises HydraError."""
        with self._transaction() as db:
            invitations.revoke(db, number)

    @contextlib.contextmanager
    def _transaction(self) -> Iterator[sqlite3.Connection]:
        path = ledger_path(self._session.reader, WalletNode(self._session).folder)
        with BrowserLedger.opened(path if path.exists() else None) as ledger, ledger.transaction() as db:
            invitations.page_url(db)  # or a mistyped wallet would seem to have no invitations
            yield db
