"""The demo's report, computed in a separate process from only the chain and the block store.

    python -m examples.demo.report FOLDER

FOLDER is the demo's workspace, with the network's addresses, the participants and the sponsor's test set. The report is
printed as one JSON event. The baseline is trained at once, and the rest waits until the demo has written `run.json`.

Sections that cannot be computed are listed in `missing`, and the checks that depend on them fail.
"""

import asyncio
import contextlib
import json
import sys
import time
from collections.abc import Callable
from dataclasses import asdict
from functools import cache, partial
from pathlib import Path
from typing import Any

from examples.demo import accounting, facts
from examples.demo.checks import evaluate
from examples.demo.facts import MissingDataError, Sources
from hydra_node.allreduce.core.record import validly_signed
from hydra_node.chain.contracts.client import ChainClient
from hydra_node.chain.deployment import Deployment
from hydra_node.chain.enums import Kind
from hydra_node.chain.rpc.client import Rpc
from hydra_node.compute.engine.baseline import train_single
from hydra_node.compute.engine.evaluate import accuracy, read_checkpoint
from hydra_node.devnet import network_file
from hydra_node.errors import HydraError
from hydra_node.ipfs.ipld.cid import Cid
from hydra_node.ipfs.kubo.client import IpfsClient
from hydra_node.p2p.host import Host
from hydra_node.protocol import settlements
from hydra_node.protocol.jobs.head import head_of
from hydra_node.protocol.jobs.job import load
from hydra_node.protocol.jobs.segments import Verifier

MAX_CHECKPOINT = 1 << 30
_POLL_SECONDS = 0.1
_SECTION_ERRORS = (HydraError, LookupError, ValueError, TypeError, AttributeError)


async def main(folder: Path) -> None:
    """Join the network of the demo in `folder`, and print its report."""
    network = network_file.read(folder)
    if network is None:
        raise MissingDataError(f"no demo is running in {folder}")
    deployment = Deployment.load(folder / "deployment.json")
    client = ChainClient(Rpc(network.rpc, chain_id=deployment.chain_id), deployment, with_transfers=True)
    async with Host.start(folder / "report", bootstrap=network.bootstrap) as host:
        with contextlib.suppress(*_SECTION_ERRORS):  # it is tried again below, and then reported
            await asyncio.to_thread(_baseline_accuracy, folder / "test.npz", client, host.ipfs)
        while not await asyncio.to_thread((folder / "run.json").exists):  # noqa: ASYNC110  another process writes it
            await asyncio.sleep(_POLL_SECONDS)
        report = await asyncio.to_thread(compute, folder, client, host.ipfs)
    sys.stdout.write(json.dumps({"event": "report", "report": report}, default=str) + "\n")


def compute(folder: Path, client: ChainClient, ipfs: IpfsClient) -> dict[str, Any]:
    """Return the report: what the demo recorded in `run.json`, the facts, and the checks on them. Blocking."""
    report: dict[str, Any] = json.loads((folder / "run.json").read_bytes())
    sources = Sources(client, ipfs, report["cast"])
    sections: dict[str, Callable[[Sources], Any]] = {
        "chain": facts.chain_facts,
        "scoring": facts.scoring_facts,
        "contributors": facts.contributor_facts,
        "validators": facts.validator_facts,
        "claims": facts.claim_facts,
        "books": _books,
        "dataset": facts.dataset_facts,
        "training": facts.training_facts,
        "trainers": facts.trainer_facts,
        "model": partial(_model, folder / "test.npz"),
    }
    client.history.refresh()
    report["missing"] = {}
    for name, section in sections.items():
        try:
            report[name] = section(sources)
        except _SECTION_ERRORS as error:
            report["missing"][name] = f"{type(error).__name__}: {error}"
    report["wall_s"] = round(time.time() - report.pop("started"), 1)
    report["checks"] = [asdict(check) for check in evaluate(report)]
    return report


def _books(sources: Sources) -> dict[str, Any]:
    """Reconcile the accounts that follow from the events with the tokens that the contracts hold."""
    client = sources.client
    events = sources.history.all()
    custodians = (client.escrow, client.stakes)
    held = {contract.NAME: client.token.balance_of(contract.address) for contract in custodians}
    by_name = accounting.accounts(events, sources.name_of)
    return accounting.to_report(by_name, held, client.token.total_supply(), events)


@cache
def _baseline_accuracy(test_set: Path, client: ChainClient, ipfs: IpfsClient) -> float:
    client.history.refresh()
    job = load(client, ipfs, Sources(client, ipfs, {}).job(Kind.TRAINING))
    return train_single(job.program, job.samples, facts.test_samples(test_set)).test_accuracy


def _model(test_set: Path, sources: Sources) -> dict[str, Any]:
    """Describe the run and its final model, and compare it with the same job trained in this process alone."""
    job = load(sources.client, sources.ipfs, sources.job(Kind.TRAINING))
    steps = facts.step_records(sources, job.job_id)
    document = settlements.read(sources.ipfs, sources.settlement(job.job_id))
    if not steps or not document.model:
        raise MissingDataError("the job ended without a model")
    checkpoint = sources.ipfs.cat(Cid.parse(document.model), MAX_CHECKPOINT)
    test = facts.test_samples(test_set)
    return {
        "cid": document.model,
        "steps": len(steps),
        "planned_steps": job.spec.steps,
        "attempts_began_at": [restart.step for restart in head_of(sources.history, job.job_id).restarts],
        "false_steps": document.false_steps,
        # Each of them has signed the digest of the state from which it started.
        "signers_of_last_state": len(validly_signed(steps[max(steps)], Verifier().verify)),
        "test_accuracy": accuracy(job.program, read_checkpoint(job.program, checkpoint), test),
        "single_process_accuracy": _baseline_accuracy(test_set, sources.client, sources.ipfs),
    }


if __name__ == "__main__":
    asyncio.run(main(Path(sys.argv[1])))
