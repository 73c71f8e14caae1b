"""The API with which the operator of a public gateway invites and revokes the devices that may compute gradients."""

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
    """Manages the invitations that let phones and browsers compute gradients for a public gateway.

    The gateway may be running in another process. It applies a change from its next training step.

    Args:
        client: A client with the same wallet and data directory as the gateway.
    """

    def __init__(self, client: Client) -> None:
        self._session = client.session

    def invite(self, count: int = 1) -> list[Invitation]:
        """Ask for confirmation, and create links that each let one device compute for the gateway.

        Invite only devices that you trust: one false result can cost you the stake that backs a job.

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
        """List the invitations that were created for devices, oldest first.

        Their links are secret, and are not included.

        Raises:
            HydraError: This wallet has never run a gateway.
        """
        with self._transaction() as db:
            return invitations.list_all(db)

    def revoke(self, number: int) -> None:
        """Revoke the invitation with this number. A device that has used it keeps its pay, but gets no more work.

        Raises:
            HydraError: There is no such invitation, or this wallet has never run a gateway.
        """
        with self._transaction() as db:
            invitations.revoke(db, number)

    @contextlib.contextmanager
    def _transaction(self) -> Iterator[sqlite3.Connection]:
        path = ledger_path(self._session.reader, WalletNode(self._session).folder)
        with BrowserLedger.opened(path if path.exists() else None) as ledger, ledger.transaction() as db:
            invitations.page_url(db)  # or a mistyped wallet would seem to have no invitations
            yield db
