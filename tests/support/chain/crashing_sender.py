"""A sender process that kills itself at a chosen outbox operation."""

import os
import signal
from pathlib import Path
from typing import Any

from hydra_node.chain.rpc.client import Rpc
from hydra_node.chain.rpc.errors import RpcUnavailableError
from hydra_node.chain.tx import sender as sender_module
from hydra_node.chain.tx.outbox import Outbox
from hydra_node.chain.tx.sender import Sender
from hydra_node.chain.tx.transactions import ContractCall, TransactionRejectedError
from hydra_node.chain.wallet.keystore import Wallet
from hydra_node.errors import HydraError

STEPS = ("add", "set_state", "mark_reported")
CRASH_POINTS = tuple(f"{moment} {step}" for step in STEPS for moment in ("before", "after"))
RETRY_TIMEOUT = 4.0


class CrashingOutbox(Outbox):
    """An outbox that kills the process when it first reaches the crash point."""

    moment = ""

    def _at(self, moment: str) -> None:
        if moment == self.moment:
            os.kill(os.getpid(), signal.SIGKILL)

    def add(self, *arguments: Any, **keywords: Any) -> Any:
        return self._crash_around("add", *arguments, **keywords)

    def set_state(self, *arguments: Any, **keywords: Any) -> Any:
        return self._crash_around("set_state", *arguments, **keywords)

    def mark_reported(self, *arguments: Any, **keywords: Any) -> Any:
        return self._crash_around("mark_reported", *arguments, **keywords)

    def _crash_around(self, step: str, *arguments: Any, **keywords: Any) -> Any:
        self._at(f"before {step}")
        result = getattr(super(), step)(*arguments, **keywords)
        self._at(f"after {step}")
        return result


def pay(url: str, key: bytes, folder: str, receivers: list[str], moment: str) -> None:
    """Pay each receiver one wei under its own idempotency key. Exit with 0, or 3 if the chain is unreachable."""
    CrashingOutbox.moment = moment
    vars(sender_module)["Outbox"] = CrashingOutbox
    try:
        rpc = Rpc(url, retry_timeout=RETRY_TIMEOUT, timeout=2.0)
        sender = Sender(rpc, Wallet.from_key(key), Path(folder), bump_seconds=1.0, bump_blocks=0)
        for receiver in receivers:
            call = ContractCall("payment", receiver, b"", value=1, gas=21_000)
            sender.send(call, key=receiver, timeout=6.0)
    except RpcUnavailableError, TransactionRejectedError:
        os._exit(3)
    except HydraError as error:
        os.write(2, f"{type(error).__name__}: {error}\n".encode())
        os._exit(4)
    os._exit(0)
