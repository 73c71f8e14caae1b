"""The demo's report, computed in a separate process from only the chain and the block store.

    python -m hydra_node.demo.report FOLDER

FOLDER is the demo's workspace, with the network's addresses, the participants and the sponsor's test set. The report is
printed as one JSON event.

Sections that cannot be computed are listed in `missing`, and the checks that depend on them fail.
"""

from __future__ import annotations

import asyncio
import json
import sys
import time
from collections.abc import Callable
from dataclasses import asdict
from pathlib import Path
from typing import Any

from hydra_node.chain.contracts.client import ChainClient
from hydra_node.chain.deployment import Deployment
from hydra_node.chain.enums import Kind
from hydra_node.chain.rpc.client import Rpc
from hydra_node.demo import accounting, facts
from hydra_node.demo.checks import evaluate
from hydra_node.demo.facts import MissingDataError, Sources
from hydra_node.devnet import network_file
from hydra_node.errors import HydraError
from hydra_node.host import Host
from hydra_node.jobs.job import Job, load
from hydra_node.storage.ipld.cid import Cid
from hydra_node.storage.kubo.client import IpfsClient
from hydra_node.training.engine.baseline import train_single
from hydra_node.training.engine.evaluate import accuracy, read_checkpoint

MAX_CHECKPOINT = 1 << 30


async def main(folder: Path) -> None:
    """Join the network of the demo in `folder`, and print its report."""
    network = network_file.read(folder)
    if network is None:
        raise MissingDataError(f"no demo is running in {folder}")
    deployment = Deployment.load(folder / "deployment.json")
    client = ChainClient(Rpc(network.rpc, chain_id=deployment.chain_id), deployment)
    async with Host.start(folder / "report", bootstrap=network.bootstrap) as host:
        report = await asyncio.to_thread(compute, folder, client, host.ipfs)
    sys.stdout.write(json.dumps({"event": "report", "report": report}, default=str) + "\n")


def compute(folder: Path, client: ChainClient, ipfs: IpfsClient) -> dict[str, Any]:
    """Return the report: what the demo recorded in `run.json`, the facts, and the checks on them. Blocking."""
    report: dict[str, Any] = json.loads((folder / "run.json").read_bytes())
    report |= {"missing": {}, "seconds": {}}
    history = client.history
    builder = _ReportBuilder(report, Sources(client, history, ipfs, report["cast"]), folder / "test.npz")
    builder.add("chain", lambda: facts.chain_facts(client.rpc, client.deployment.addresses, client.events.head()))
    try:
        history.refresh()
    except HydraError as error:
        report["missing"]["events"] = str(error)
    builder.add_all()
    report["wall_s"] = round(time.time() - report.pop("started"), 1)
    report["checks"] = [asdict(check) for check in evaluate(report)]
    return report


class _ReportBuilder:
    """Builds the report section by section, recording failures in `missing`."""

    def __init__(self, report: dict[str, Any], sources: Sources, test: Path) -> None:
        self._report = report
        self._sources = sources
        self._test = test

    def add(self, name: str, section: Callable[[], Any]) -> None:
        began = time.monotonic()
        try:
            self._report[name] = section()
        except (HydraError, LookupError, ValueError, TypeError, AttributeError) as error:
            self._report["missing"][name] = f"{type(error).__name__}: {error}"
        self._report["seconds"][name] = round(time.monotonic() - began, 1)

    def add_all(self) -> None:
        sources = self._sources
        self.add("scoring", lambda: facts.scoring_facts(sources))
        self.add("contributors", lambda: facts.contributor_facts(sources))
        self.add("validators", lambda: facts.validator_facts(sources))
        self.add("claims", lambda: facts.claim_facts(sources))
        self.add("books", self._accounting)
        self.add("training", self._training)

    def _accounting(self) -> dict[str, Any]:
        sources = self._sources
        events = sources.history.all()
        client = sources.client
        custodians = (client.escrow, client.stakes, client.submissions, client.settlements)
        held = {contract.NAME: client.token.balance_of(contract.address) for contract in custodians}
        held[accounting.ESCROW] += held.pop(client.settlements.NAME)
        by_name = accounting.accounts(events, sources.name_of)
        return accounting.to_report(by_name, held, client.token.total_supply(), events)

    def _training(self) -> dict[str, Any]:
        sources = self._sources
        job_id = sources.job(Kind.TRAINING)
        job = load(sources.client, sources.ipfs, job_id)
        spec = job.spec
        self.add("dataset", lambda: facts.dataset_facts(sources, spec.dataset))
        segments = facts.posted_segments(sources, job_id)
        steps = facts.step_records(segments)
        self.add("trainers", lambda: facts.trainer_facts(sources, steps))
        finals = facts.final_checkpoints(sources, segments)
        model = {**facts.step_continuity(steps, spec.steps), "final_digests": finals}
        self.add("model", lambda: {**model, **self._accuracy(job, finals)})
        terms = sources.client.training.terms(job_id)
        return {"job": job_id, "rate_per_sample_wei": terms.rate_per_sample, "spec": spec.model_dump(mode="json")}

    def _accuracy(self, job: Job, finals: dict[str, str]) -> dict[str, float]:
        """Return the test accuracy of the swarm's model, and of the same job trained in this process alone."""
        if not finals:
            raise MissingDataError("no trainer posted a model after the last step")
        ipfs = self._sources.ipfs
        checkpoint = ipfs.cat(Cid.parse(next(iter(finals.values()))), MAX_CHECKPOINT)
        test = facts.test_samples(ipfs, job.spec, self._test)
        return {
            "test_accuracy": accuracy(job.task, read_checkpoint(job.task, checkpoint), test),
            "single_process_accuracy": train_single(job.task, job.samples, test).test_accuracy,
        }


if __name__ == "__main__":
    asyncio.run(main(Path(sys.argv[1])))
