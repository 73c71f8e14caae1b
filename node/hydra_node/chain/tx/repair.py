"""Replace a damaged outbox, the file that records an account's transactions, so that an unattended process can start.

A trainer, a validator and the daemon decide every contract call from the chain's state. Once none of their transactions
is pending, that state shows all that they have sent, so an empty outbox makes them repeat nothing. That does not hold
for a transfer, because only the outbox tells a repeated transfer from a new one. Commands and gateways therefore refuse
a damaged outbox instead.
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
    """Move the outbox file at `path` aside if it is damaged, so that an empty outbox can be created in its place.

    If it is damaged, this first blocks until the account `address` has no pending transaction. The file is kept with
    the suffix `.damaged`, and a warning is logged.
    """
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
