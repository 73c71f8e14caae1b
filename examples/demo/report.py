"""The demo's report. The accuracies are the sponsor's measurements, and the rest comes from the chain and the store.

Sections that cannot be computed are listed in `missing`, and the checks that depend on them fail.
"""

from collections.abc import Callable
from dataclasses import asdict
from typing import Any

from examples.demo import accounting, facts
from examples.demo.checks import evaluate
from examples.demo.cluster import SPONSOR, Cluster
from examples.demo.facts import Sources
from hydra_node.chain.contracts.client import ChainClient
from hydra_node.errors import HydraError


def compute(cluster: Cluster, failure: str = "") -> dict[str, Any]:
    """Return the facts and the checks on them. `failure` says why the demo has stopped early, if it has. Blocking."""
    report: dict[str, Any] = {"failure": failure, "peak_memory_bytes": cluster.peak_memory, "missing": {}}
    sponsor = cluster.participants.get(SPONSOR)
    for stage in ("before", "after"):
        if sponsor and (event := sponsor.last(stage)):
            report[stage] = event["results"]

    client = ChainClient(cluster.client.rpc, cluster.client.deployment, with_transfers=True)
    client.history.refresh()
    sources = Sources(client, cluster.ipfs, cluster.addresses)
    sections: dict[str, Callable[[Sources], Any]] = {
        "scoring": facts.scoring_facts,
        "contributors": facts.contributor_facts,
        "validators": facts.validator_facts,
        "claims": facts.claim_facts,
        "books": _books,
        "training": facts.training_facts,
        "trainers": facts.trainer_facts,
    }
    for name, section in sections.items():
        try:
            report[name] = section(sources)
        except (HydraError, LookupError) as error:
            report["missing"][name] = f"{type(error).__name__}: {error}"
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
