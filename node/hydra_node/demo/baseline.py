"""Single-process baseline of the demo's training job, for comparison in the report.

python -m hydra_node.demo.baseline --rpc URL --deployment FILE --test FILE --data-dir DIR --out FILE ...
"""

from __future__ import annotations

import argparse
import asyncio
import json
import sys
from pathlib import Path

from hydra_node.chain.contracts.client import ChainClient
from hydra_node.chain.deployment import Deployment
from hydra_node.chain.enums import Kind
from hydra_node.chain.rpc.client import Rpc
from hydra_node.demo.facts import Sources, test_samples
from hydra_node.errors import HydraError
from hydra_node.host import Host
from hydra_node.storage.kubo.client import IpfsClient


def main() -> None:
    asyncio.run(_run(_arguments()))


async def _run(arguments: argparse.Namespace) -> None:
    async with Host.start(arguments.data_dir, bootstrap=arguments.bootstrap) as host:
        accuracy = await asyncio.to_thread(train, arguments, host.ipfs)
    arguments.out.write_text(json.dumps({"single_process_accuracy": accuracy}) + "\n", encoding="utf-8")


def train(arguments: argparse.Namespace, ipfs: IpfsClient) -> float:
    """Train the latest job in this process and return its accuracy on the sponsor's test set. Blocking."""
    from hydra_node.jobs.job import load
    from hydra_node.training.engine.baseline import train_single

    deployment = Deployment.load(arguments.deployment)
    client = ChainClient(Rpc(arguments.rpc, chain_id=deployment.chain_id), deployment)
    history = client.history
    history.refresh()
    job = load(client, ipfs, Sources(client, history, ipfs, participants={}).job(Kind.TRAINING))
    return train_single(job.task, job.samples, test_samples(ipfs, job.spec, arguments.test)).test_accuracy


def _arguments() -> argparse.Namespace:
    parser = argparse.ArgumentParser(prog="hydra-node-baseline")
    parser.add_argument("--rpc", required=True)
    parser.add_argument("--deployment", type=Path, required=True)
    parser.add_argument("--bootstrap", action="append", default=[])
    parser.add_argument("--data-dir", type=Path, required=True)
    parser.add_argument("--test", type=Path, required=True)
    parser.add_argument("--out", type=Path, required=True)
    return parser.parse_args()


if __name__ == "__main__":
    try:
        main()
    except HydraError as error:
        sys.stderr.write(f"baseline: {error}\n")
        sys.exit(2)
