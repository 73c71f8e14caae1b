"""Concurrent first use of an outbox."""

import threading
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

from hydra_node.chain.tx.outbox import Outbox
from hydra_node.chain.tx.transactions import ContractCall

THREADS = 8


def test_concurrent_first_transactions_do_not_deadlock(tmp_path: Path) -> None:
    call = ContractCall("payment", "0x" + "11" * 20, b"", value=1, gas=21_000)
    for number in range(10):
        outbox, together = Outbox(tmp_path / str(number) / "account.sqlite"), threading.Barrier(THREADS)

        def begin(place: int, outbox: Outbox = outbox, together: threading.Barrier = together) -> str:
            together.wait(30)
            return outbox.prepare(call, f"{place}").key or ""

        with ThreadPoolExecutor(THREADS) as pool:
            assert sorted(pool.map(begin, range(THREADS))) == sorted(map(str, range(THREADS)))
