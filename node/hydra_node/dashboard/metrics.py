"""Prometheus metrics for local nodes, training runs and accounts."""

from __future__ import annotations

from collections.abc import Iterator

from prometheus_client import CollectorRegistry
from prometheus_client.core import CounterMetricFamily, GaugeMetricFamily, Metric
from prometheus_client.exposition import CONTENT_TYPE_LATEST, generate_latest
from prometheus_client.registry import Collector

from hydra_node.chain.amounts import WEI_PER_HYDRA
from hydra_node.chain.enums import Kind
from hydra_node.dashboard.snapshot import Snapshot

CONTENT_TYPE = CONTENT_TYPE_LATEST


def render_metrics(snapshot: Snapshot) -> bytes:
    """Render the metrics in the Prometheus text exposition format."""
    registry = CollectorRegistry(auto_describe=False)
    registry.register(_Collector(snapshot))
    return generate_latest(registry)


class _Collector(Collector):
    def __init__(self, snapshot: Snapshot) -> None:
        self._snapshot = snapshot

    def collect(self) -> Iterator[Metric]:
        yield from self._chain()
        yield from self._nodes()
        yield from self._trainings()
        yield from self._accounts()

    def _chain(self) -> Iterator[Metric]:
        snapshot = self._snapshot
        yield GaugeMetricFamily("hydra_chain_time_seconds", "Timestamp of the latest block.", value=snapshot.now)
        jobs = GaugeMetricFamily("hydra_jobs", "Campaigns and training jobs by state.", labels=["kind", "state"])
        states = [(Kind(job.kind).name.lower(), job.state.name.lower()) for job in snapshot.projection.jobs.values()]
        for labels in sorted(set(states)):
            jobs.add_metric(labels, states.count(labels))
        yield jobs

    def _nodes(self) -> Iterator[Metric]:
        peers = GaugeMetricFamily("hydra_node_peers", "Number of connected peers.", labels=["node"])
        received = CounterMetricFamily("hydra_node_received_bytes", "Block bytes received from peers.", labels=["node"])
        sent = CounterMetricFamily("hydra_node_sent_bytes", "Block bytes sent to peers.", labels=["node"])
        for node in self._snapshot.nodes:
            peers.add_metric([node.name], len(node.peers))
            received.add_metric([node.name], node.received)
            sent.add_metric([node.name], node.sent)
        yield from (peers, received, sent)

    def _trainings(self) -> Iterator[Metric]:
        labels = ["node", "job"]
        step = GaugeMetricFamily("hydra_training_step", "Latest committed step.", labels=labels)
        loss = GaugeMetricFamily("hydra_training_loss", "Training loss of the latest step.", labels=labels)
        accuracy = GaugeMetricFamily("hydra_training_accuracy", "Latest validation accuracy.", labels=labels)
        speed = GaugeMetricFamily("hydra_training_samples_per_second", "Total swarm throughput.", labels=labels)
        for progress in self._snapshot.progress:
            newest, values = progress.steps[-1], [progress.node, str(progress.job)]
            step.add_metric(values, newest.step)
            speed.add_metric(values, newest.samples_per_s)
            if newest.loss is not None:
                loss.add_metric(values, newest.loss)
            measured = [step.accuracy for step in progress.steps if step.accuracy is not None]
            if measured:
                accuracy.add_metric(values, measured[-1])
        yield from (step, loss, accuracy, speed)

    def _accounts(self) -> Iterator[Metric]:
        tokens = GaugeMetricFamily("hydra_account_tokens", "Wallet balance in HYDRA.", labels=["wallet"])
        stake = GaugeMetricFamily("hydra_account_stake", "Active stake in HYDRA.", labels=["wallet", "role"])
        for account, balances in self._snapshot.balances.items():
            name = self._snapshot.name(account)
            tokens.add_metric([name], balances.tokens / WEI_PER_HYDRA)
            for (role, owner), staked in self._snapshot.projection.stakes.items():
                if owner == account:
                    stake.add_metric([name, role.name.lower()], staked.active / WEI_PER_HYDRA)
        yield from (tokens, stake)
