"""Replace a damaged outbox, for a role that nobody watches.

A trainer, a validator and the daemon decide every call from the chain's state. Once none of their transactions is
pending, that state shows all that they have sent, so an empty outbox makes them repeat nothing. That does not hold for
a transfer, which only the outbox tells from a second one. Commands and gateways therefore never do this.
"""

import logging
import time
from contextlib import closing
from pathlib import Path

from eth_utils.address import to_checksum_address

from hydra_node.chain.rpc.client import Rpc
from hydra_node.chain.tx.outbox import DamagedOutboxError, Outbox
from hydra_node.system import filesystem

POLL_SECONDS = 5.0

_log = logging.getLogger(__name__)


def replace_if_damaged(rpc: Rpc, address: str, path: Path) -> None:
    """Move the outbox at `path` aside if it is damaged, once the account has no pending transaction. Blocking."""
    try:
        with closing(Outbox(path)) as outbox:
            outbox.check()
    except DamagedOutboxError as error:
        problem = error.what
    else:
        return

    account = to_checksum_address(address)
    count = rpc.w3.eth.get_transaction_count
    while count(account, "pending") > count(account, "latest"):
        rpc.outages.report(f"{problem}; waiting for the pending transactions of {account}")
        time.sleep(POLL_SECONDS)
    aside = path.with_suffix(".damaged")
    for suffix in ("-wal", "-shm"):  # first, or a crash would leave them to a new file
        filesystem.remove(path.with_name(path.name + suffix))
    filesystem.replace(path, aside)
    _log.warning("%s, and was moved to %s. Before you repeat an interrupted payment, check the balance", problem, aside)
