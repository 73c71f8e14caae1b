"""Helpers for running CLI commands."""

import contextlib
import io
import json
import os
import subprocess
import sys
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import IO, Any

import numpy as np
from sklearn.datasets import load_digits

from hydra_node.chain.contracts.client import ChainClient, connect
from hydra_node.chain.wallet.keystore import WalletStore
from hydra_node.datasets import items
from hydra_node.datasets.campaign_manifest import Manifest, ManifestEntry
from hydra_node.devnet import network_file
from hydra_node.ipfs.blockstore.store import BlockStore
from hydra_node.ipfs.ipld import dag
from hydra_node.ipfs.ipld.cid import Cid, Multicodec
from tests.support.ipfs.files import import_file
from tests.support.items import array_view, from_arrays

Command = Callable[..., subprocess.CompletedProcess[str]]
Event = dict[str, Any]
PASSWORD = "correct horse"
TITLE = "digits of many hands"


def run_in(
    home: Path,
    *arguments: str,
    password: str | None = PASSWORD,
    columns: int = 400,
    timeout: float = 90,
    typed: str = "",
) -> subprocess.CompletedProcess[str]:
    """Run `hydra-node` with its state in `home` and capture its output. It reads the `typed` answers, and no more."""
    environment = {**os.environ, "HYDRA_HOME": str(home), "COLUMNS": str(columns)}
    environment["OCL_ICD_VENDORS"] = str(home / "no drivers")  # or `doctor` would compile kernels for this machine's
    environment.pop("HYDRA_PASSWORD_FILE", None)
    if password is not None:
        environment["HYDRA_PASSWORD"] = password
    return subprocess.run(
        [sys.executable, "-m", "hydra_node", *arguments],
        env=environment,
        capture_output=True,
        text=True,
        timeout=timeout,
        input=typed,
        check=False,
    )


def client_of(home: Path, wallet: str) -> ChainClient:
    """Connect a wallet in `home` to its devnet."""
    known = network_file.read(home / "devnet")
    assert known is not None
    key = WalletStore(home / "keystore").load(wallet, PASSWORD)
    return connect(known.rpc, home / "devnet" / "deployment.json", key, home / "accounts")


def node(store: BlockStore, value: Any) -> Cid:
    """Store and pin a DAG-CBOR node."""
    data = dag.encode(value)
    cid = Cid.of(Multicodec.DAG_CBOR, data)
    store.put(cid, data)
    store.pin(cid)
    return cid


def entry_of(payload: Cid, submission: int, accepted: tuple[int, ...]) -> ManifestEntry:
    """Build a submission's manifest entry."""
    return ManifestEntry(
        payload=payload,
        contributor="0x" + str(submission) * 40,
        submission=submission,
        accepted=accepted,
        scores=(9,) * len(accepted),
    )


@contextlib.contextmanager
def started(
    home: Path, *arguments: str, module: str = "hydra_node", confirms: bool = True
) -> Iterator[subprocess.Popen[str]]:
    """Run a command in the background and kill it on exit."""
    command = [sys.executable, "-m", module, *arguments, "--json"]
    if confirms:
        command.append("--yes")
    environment = {**os.environ, "HYDRA_HOME": str(home), "HYDRA_PASSWORD": PASSWORD}
    with subprocess.Popen(command, env=environment, stdout=subprocess.PIPE, stderr=subprocess.PIPE, text=True) as run:
        try:
            yield run
        finally:
            run.kill()


def until(stream: IO[str] | None, kind: str) -> list[Event]:
    """Read events up to and including the first one of `kind`."""
    assert stream is not None
    seen: list[Event] = []
    for line in stream:
        seen.append(json.loads(line))
        if seen[-1]["event"] == kind:
            return seen
    raise AssertionError(f"ended without {kind}: {seen}")


def save(path: Path, start: int, end: int) -> str:
    """Save a slice of scikit-learn's digits as an .npz file."""
    digits = load_digits()
    np.savez(path, X=digits.images[start:end].astype(np.uint8), y=digits.target[start:end])
    return str(path)


def stored_digits(participant: Path, *, scale: float) -> str:
    """Store a dataset of 200 digits in a node's data directory and return its CID."""
    store = BlockStore(participant / "store")
    digits = load_digits()
    view = array_view((8, 8), classes=10, scale=scale)
    payload = items.pack(from_arrays(view, digits.images[:200], digits.target[:200]))
    stored = import_file(io.BytesIO(payload), store.put)
    entries = (entry_of(stored, 1, tuple(range(200))),)
    return str(node(store, Manifest(columns=view.columns, license="CC0-1.0", rule="a rule", entries=entries).to_node()))
