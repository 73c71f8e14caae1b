"""The demo's report, computed in a separate process from only the chain and the block store.

    python -m hydra_node.demo.report --rpc URL --deployment FILE --participants FILE --test FILE --out FILE ...

Sections that cannot be computed are listed in `missing`, and the checks that depend on them fail.
"""

from __future__ import annotations

import argparse
import asyncio
import json
import sys
import time
from collections.abc import Callable
from dataclasses import asdict
from pathlib import Path
from typing import Any

from hydra_node.chain.contracts.client import ChainClient
from hydra_node.chain.contracts.lifecycle import opening
from hydra_node.chain.deployment import Deployment
from hydra_node.chain.enums import Kind
from hydra_node.chain.rpc.client import Rpc
from hydra_node.demo import accounting, facts
from hydra_node.demo.checks import evaluate
from hydra_node.demo.facts import MissingDataError, Sources
from hydra_node.errors import HydraError
from hydra_node.host import Host
from hydra_node.storage.ipld.cid import Cid

MAX_CHECKPOINT = 1 << 30


def main() -> None:
    asyncio.run(_run(_arguments()))


async def _run(arguments: argparse.Namespace) -> None:
    async with Host.start(arguments.data_dir, bootstrap=arguments.bootstrap) as host:
        report = await asyncio.to_thread(compute, arguments, host)
    partial = arguments.out.with_suffix(".partial")
    partial.write_text(json.dumps(report, indent=2, default=str) + "\n", encoding="utf-8")
    partial.replace(arguments.out)


def compute(arguments: argparse.Namespace, host: Host) -> dict[str, Any]:
    deployment = Deployment.load(arguments.deployment)
    rpc = Rpc(arguments.rpc, chain_id=deployment.chain_id)
    client = ChainClient(rpc, deployment)
    history = client.history
    participants = json.loads(arguments.participants.read_text(encoding="utf-8"))
    report: dict[str, Any] = {
        "wall_s": 0.0,
        "processes": arguments.processes,
        "peak_memory_bytes": arguments.peak_memory,
        "cast": participants,
        "missing": {},
        "seconds": {},
    }
    builder = _ReportBuilder(
        report, Sources(client, history, host.ipfs, participants), arguments.test, arguments.baseline
    )
    builder.add("chain", lambda: facts.chain_facts(rpc, deployment.addresses, client.events.head()))
    try:
        history.refresh()
    except HydraError as error:
        report["missing"]["events"] = str(error)
    builder.add_all()
    report["wall_s"] = round(time.time() - arguments.started, 1)
    report["checks"] = [asdict(check) for check in evaluate(report)]
    return report


class _ReportBuilder:
    """Builds the report section by section, recording failures in `missing`."""

    def __init__(self, report: dict[str, Any], sources: Sources, test: Path, baseline: Path) -> None:
        self._report = report
        self._sources = sources
        self._test = test
        self._baseline = baseline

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
        from hydra_node.training.config.spec import parse_published

        sources = self._sources
        job = sources.job(Kind.TRAINING)
        opened = opening(sources.history, job).terms
        document = sources.ipfs.cat(Cid.parse(opened.spec_cid), 1 << 20)
        spec = parse_published(document, opened.spec_hash)
        self.add("dataset", lambda: facts.dataset_facts(sources, spec.dataset))
        segments = facts.posted_segments(sources, job)
        steps = facts.step_records(segments)
        self.add("trainers", lambda: facts.trainer_facts(sources, steps))
        finals = facts.final_checkpoints(sources, segments)
        model = {**facts.step_continuity(steps, spec.steps), "final_digests": finals}
        self.add("model", lambda: {**model, **self._accuracy(spec, finals)})
        terms = sources.client.training.terms(job)
        return {"job": job, "rate_per_sample_wei": terms.rate_per_sample, "spec": spec.model_dump(mode="json")}

    def _accuracy(self, spec: Any, finals: dict[str, str]) -> dict[str, float]:
        """Return the test accuracy of the swarm's model and of the single-process baseline."""
        from hydra_node.training.engine.evaluate import accuracy, read_checkpoint
        from hydra_node.training.tasks.registry import load_task

        if not finals:
            raise MissingDataError("no trainer posted a model after the last step")
        ipfs = self._sources.ipfs
        checkpoint = ipfs.cat(Cid.parse(next(iter(finals.values()))), MAX_CHECKPOINT)
        test = facts.test_samples(ipfs, spec, self._test)
        try:
            baseline = json.loads(self._baseline.read_text(encoding="utf-8"))
        except OSError as error:
            raise MissingDataError(f"the single-process baseline has no result: {error}") from error
        task = load_task(spec)
        return {"test_accuracy": accuracy(task, read_checkpoint(task, checkpoint), test), **baseline}


def _arguments() -> argparse.Namespace:
    parser = argparse.ArgumentParser(prog="hydra-node-report")
    parser.add_argument("--rpc", required=True)
    parser.add_argument("--deployment", type=Path, required=True)
    parser.add_argument("--bootstrap", action="append", default=[])
    parser.add_argument("--data-dir", type=Path, required=True)
    parser.add_argument("--participants", type=Path, required=True)
    parser.add_argument("--test", type=Path, required=True)
    parser.add_argument("--baseline", type=Path, required=True)
    parser.add_argument("--processes", type=int, required=True)
    parser.add_argument("--peak-memory", type=int, default=0)
    parser.add_argument("--started", type=float, required=True)
    parser.add_argument("--out", type=Path, required=True)
    return parser.parse_args()


if __name__ == "__main__":
    try:
        main()
    except HydraError as error:
        sys.stderr.write(f"report: {error}\n")
        sys.exit(2)
