"""Token transfer throughput of the local chains: `python -m benchmarks.chain [--json PATH]`.

Four client processes concurrently sign and send ERC-20 transfers with explicit gas to a chain with one-second blocks.
Timing ends at the last receipt. Contenders are interleaved, and each round uses a fresh chain.
"""

from __future__ import annotations

import argparse
import multiprocessing
import sys
import tempfile
import time
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass
from multiprocessing.pool import Pool
from pathlib import Path
from typing import Any, cast

import requests
from eth_account import Account
from eth_utils.address import to_checksum_address

from benchmarks.support import result
from hydra_node.chain.abi.codec import encode_call
from hydra_node.chain.contracts.client import deploy
from hydra_node.chain.rpc.client import Rpc
from hydra_node.chain.tx.sender import Sender
from hydra_node.chain.tx.transactions import ContractCall
from hydra_node.chain.wallet.keystore import Wallet
from hydra_node.devnet.chains import PROGRAMS, ChainNotInstalledError, ChainSpec, LocalChain, command, launch

CASE = "erc20 transfers"
METRIC = "tx_per_s"
CLIENTS = 4
GAS = 80_000
FEE = 3 * 10**9
TIP = 10**9
HYDRA = 10**18
RECEIPT_SECONDS = 60.0
POLL_SECONDS = 0.05
RECEIPT_BATCH = 100


@dataclass(frozen=True)
class Job:
    """The workload of one client process: `transfers` of one wei each, from its own account."""

    url: str
    chain_id: int
    key: bytes
    token: str
    transfers: int


def main(argv: Sequence[str] | None = None) -> int:
    options = _parse(argv)
    present, absent = _contenders(options.contenders)
    rates: dict[str, list[float]] = {kind: [] for kind in present}
    with multiprocessing.get_context("spawn").Pool(CLIENTS) as clients:
        clients.map(_warm_up, range(CLIENTS), chunksize=1)
        for number in range(options.rounds):
            for kind in present:
                rate = measure(kind, options.transfers, options.block_time, clients)
                rates[kind].append(rate)
                print(f"round {number + 1}  {kind:10} {rate:8.1f} transfers/s", file=sys.stderr)
    rows = [result.row(CASE, kind, METRIC, "1/s", values) for kind, values in rates.items()]
    _print_table(rows, absent)
    settings = {"clients": CLIENTS, "transfers_per_client": options.transfers, "block_time_s": options.block_time}
    packages = ("py-evm", "requests", "coincurve", "aiohttp")
    result.write(options.json, "chain", rows, packages, settings=settings, absent=absent)
    return 0


def measure(kind: str, transfers: int, block_time: int, clients: Pool) -> float:
    """Return transfers per second, from the first signature to the last receipt."""
    with _chain(kind, block_time) as (chain, directory):
        jobs = _prepare(chain, directory, transfers)
        start = time.perf_counter()
        mined = clients.map(run_client, jobs, chunksize=1)
        seconds = time.perf_counter() - start
    assert mined == [transfers] * CLIENTS, f"{kind}: expected {transfers} successful transfers per client, got {mined}"
    return transfers * CLIENTS / seconds


def run_client(job: Job) -> int:
    """Send all transfers, wait for the receipts, and return the number that succeeded."""
    session = requests.Session()
    session.trust_env = False
    account = Account.from_key(job.key)
    payload = encode_call("HydraToken", "transfer", (account.address, 1))
    hashes = []
    for nonce in range(job.transfers):
        signed = account.sign_transaction(
            {
                "type": 2,
                "chainId": job.chain_id,
                "nonce": nonce,
                "gas": GAS,
                "maxFeePerGas": FEE,
                "maxPriorityFeePerGas": TIP,
                "to": job.token,
                "value": 0,
                "data": payload,
            }
        )
        hashes.append(
            str(_post(session, job.url, [("eth_sendRawTransaction", "0x" + signed.raw_transaction.hex())])[0])
        )
    return _successes(session, job.url, hashes)


def _successes(session: requests.Session, url: str, hashes: Sequence[str]) -> int:
    deadline = time.monotonic() + RECEIPT_SECONDS
    while _post(session, url, [("eth_getTransactionReceipt", hashes[-1])])[0] is None:
        if time.monotonic() > deadline:
            raise TimeoutError(f"no receipt within {RECEIPT_SECONDS:.0f} s")
        time.sleep(POLL_SECONDS)
    found = 0
    for first in range(0, len(hashes), RECEIPT_BATCH):
        asked = [("eth_getTransactionReceipt", each) for each in hashes[first : first + RECEIPT_BATCH]]
        found += sum(int(receipt["status"], 16) for receipt in _post(session, url, asked))
    return found


def _post(session: requests.Session, url: str, calls: Sequence[tuple[str, str]]) -> list[Any]:
    body = [
        {"jsonrpc": "2.0", "id": at, "method": method, "params": [value]} for at, (method, value) in enumerate(calls)
    ]
    answers = session.post(url, json=cast(Any, body), timeout=RECEIPT_SECONDS).json()
    for answer in answers:
        if answer.get("error"):
            raise RuntimeError(answer["error"]["message"])
    return [answer["result"] for answer in sorted(answers, key=lambda answer: answer["id"])]


def _warm_up(_: int) -> None:
    """Trigger a client's lazy imports before timing starts."""
    encode_call("HydraToken", "totalSupply", ())
    Account.create()


@contextmanager
def _chain(kind: str, block_time: int) -> Iterator[tuple[LocalChain, Path]]:
    with tempfile.TemporaryDirectory() as name:
        directory = Path(name)
        spec = ChainSpec(kind, block_time=block_time, data=directory / "data")
        with launch(spec, directory / "chain.log") as chain:
            yield chain, directory


def _prepare(chain: LocalChain, directory: Path, transfers: int) -> list[Job]:
    """Deploy a token and fund one account per client with ether and tokens."""
    rpc = Rpc(chain.rpc_url)
    sender = Sender(rpc, Wallet.from_key(chain.deployer_key()), directory / "state")
    created = deploy(sender, "HydraToken", sender.address, 10**9 * HYDRA).contract
    assert created is not None
    token = to_checksum_address(created)
    accounts = [Account.create() for _ in range(CLIENTS)]
    calls = [ContractCall("coins", each.address, b"", value=100 * HYDRA, gas=30_000) for each in accounts]
    calls += [
        ContractCall("tokens", token, encode_call("HydraToken", "transfer", (each.address, HYDRA)), gas=GAS)
        for each in accounts
    ]
    sender.send_all(calls)
    return [Job(chain.rpc_url, chain.chain_id, bytes(each.key), token, transfers) for each in accounts]


def _contenders(wanted: Sequence[str]) -> tuple[list[str], dict[str, str]]:
    """Return the installed chains, and the reason why each other one is unavailable."""
    present: list[str] = []
    absent: dict[str, str] = {}
    for kind in wanted:
        try:
            command(ChainSpec(kind))
        except ChainNotInstalledError as error:
            absent[kind] = str(error)
        else:
            present.append(kind)
    return present, absent


def _print_table(rows: list[dict[str, Any]], absent: dict[str, str]) -> None:
    print(f"{CASE}, {CLIENTS} concurrent clients, transfers per second")
    print(f"{'contender':12}{'min':>10}{'median':>10}{'max':>10}{'n':>5}")
    for row in rows:
        print(f"{row['contender']:12}{row['min']:10.1f}{row['median']:10.1f}{row['max']:10.1f}{row['n']:5d}")
    for kind, reason in absent.items():
        print(f"{kind:12}absent: {reason}")


def _parse(argv: Sequence[str] | None) -> argparse.Namespace:
    parser = argparse.ArgumentParser(prog="python -m benchmarks.chain", description=__doc__)
    parser.add_argument("--json", type=Path, help="also write the result to this file")
    parser.add_argument("--rounds", type=int, default=3)
    parser.add_argument("--transfers", type=int, default=250, help="transfers per client and round")
    parser.add_argument("--block-time", type=int, default=1, help="in seconds; 0 mines instantly")
    parser.add_argument("--contenders", nargs="+", choices=PROGRAMS, default=list(PROGRAMS))
    return parser.parse_args(argv)


if __name__ == "__main__":
    sys.exit(main())
