"""The long-running validator service, and the independent verification of a job's result."""

import asyncio
from dataclasses import dataclass
from functools import partial
from ipaddress import ip_address
from typing import NamedTuple

from hydra_node.chain.bindings.events import JobOpened, ResultProposed, RoundSettled
from hydra_node.chain.contracts import lifecycle
from hydra_node.chain.enums import Kind
from hydra_node.chain.finality import LOCAL_CHAINS
from hydra_node.chain.wallet.secrets import SecretStore
from hydra_node.collection.folder import Collection
from hydra_node.errors import HydraError
from hydra_node.events import Notice
from hydra_node.p2p.tasks import in_background
from hydra_node.protocol.access import may_read_rows
from hydra_node.protocol.campaigns.arrival_checks import serve_checks
from hydra_node.protocol.jobs import peer_discovery, registration
from hydra_node.session.recovery import Recovery
from hydra_node.system import extras
from hydra_node.system.terminal import pluralize
from hydra_validator.campaign.arrival_checks import CheckLog
from hydra_validator.campaign.collected import count_erased, pack_collected
from hydra_validator.campaign.judge import CampaignJudge
from hydra_validator.committee import funds, retention
from hydra_validator.committee.agent import JobAgent
from hydra_validator.committee.judge import Judge, Opinion, Services
from hydra_validator.committee.pending_jobs import PendingJobs
from hydra_validator.committee.policy import ValidatorPolicy
from hydra_validator.committee.votes import proposal_of

MIN_CHECK_SECONDS = 60
"""The least time that `verify` allows for fetching a result's inputs and recomputing it."""


@dataclass(frozen=True, slots=True)
class Validator:
    """A service that serves on the committees and juries of all jobs, and appeals false results.

    Attributes:
        services: The chain connection, peer and sandboxes that the work on all jobs shares.
        secrets: The store on disk that keeps a ballot between its commitment and its reveal.
        stake: The total stake to reach at the start, in wei. 0 leaves the stake unchanged.
        policy: Decides which jobs pay enough and which appeals are affordable. None selects the defaults.
        agent_class: The class of which one instance handles each job.
        announce: Whether to publish the peer's address on chain, if the address is public or the chain is local.
    """

    services: Services
    secrets: SecretStore
    stake: int = 0
    policy: ValidatorPolicy | None = None
    agent_class: type[JobAgent] = JobAgent
    announce: bool = True

    async def run(self) -> None:
        """Top up the stake, and then take part in every job until canceled.

        Raises:
            HydraError: The wallet has no stake or cannot afford the requested one, or the chain has an error that
                retrying cannot cure, such as another deployment.
            MachineTooSmallError: The machine is below the deployment's minimum, so nothing was staked.
        """
        services = self.services
        recovery = Recovery(services.host.directory, services.report)
        await recovery.run(self._register)
        may_read = partial(may_read_rows, services.host, services.watch.client)
        serve_checks(services.host, lambda campaign, ids: CheckLog(services, campaign).read(ids), may_read)
        async with in_background(
            recovery.watch_disk(),
            recovery.run(services.watch.run),
            recovery.run(partial(retention.fetch_results, services)),
            recovery.run(partial(retention.delete_expired, services)),
            recovery.run(partial(funds.maintain_weights, services)),
        ):
            await recovery.run(self._serve_jobs)

    async def _register(self) -> None:
        services = self.services
        await asyncio.to_thread(funds.top_up, services, self.stake)
        # The other members of a committee find this validator by its key.
        await asyncio.to_thread(registration.bind_peer, services.watch.client, services.host.identity)
        if self.announce:
            await asyncio.to_thread(self._announce)

    async def _serve_jobs(self) -> None:
        watch = self.services.watch
        policy = self.policy or ValidatorPolicy(watch.client.currency)
        await watch.until_time(1)
        pending = await watch.call(PendingJobs, self.services, "serve")
        started: set[int] = set()

        async def serve(job_id: int) -> None:
            # A reorg could give the number to another job. The first draw's window may begin as soon as none can.
            watch.urgent.add(job_id)
            await watch.until(lambda: watch.find(JobOpened, job_id=job_id, final=True) or is_gone(job_id))
            watch.urgent.discard(job_id)
            if not is_gone(job_id):
                await self.agent_class(judge_for(self.services, job_id), self.secrets, policy).run()
            pending.finish(job_id)
            started.remove(job_id)

        def is_gone(job_id: int) -> bool:
            return not watch.find(JobOpened, job_id=job_id)

        async with asyncio.TaskGroup() as group:
            while True:
                for job_id in pending.due(watch.now):
                    if job_id not in started:
                        started.add(job_id)
                        group.create_task(serve(job_id), name=f"job {job_id}")
                await watch.next_update()

    def _announce(self) -> None:
        host = self.services.host
        client = self.services.watch.client
        if ip_address(host.address.host).is_global or client.deployment.chain_id in LOCAL_CHAINS:
            peer_discovery.announce(client, host.identity, host.address)
        else:
            text = f"{host.address.host} is not public, so this validator may miss work; pass --listen and --announce"
            self.services.report(Notice(text))


def judge_for(services: Services, job_id: int) -> Judge:
    """Return a new `CampaignJudge` or `TrainingJudge`, depending on the job's kind. Raises HydraError."""
    kind = lifecycle.job_state(services.watch.client.history, job_id).kind
    if kind == Kind.CAMPAIGN:
        return CampaignJudge(services, job_id)
    from hydra_validator.audit.judge import TrainingJudge  # loads the kernels, which an idle validator does not need

    return TrainingJudge(services, job_id)


class Verification(NamedTuple):
    """What `verify` has found.

    Attributes:
        event: The event that carries the result.
        opinion: This machine's opinion of the result.
        cause: Why the result could not be checked, or "".
    """

    event: ResultProposed | RoundSettled
    opinion: Opinion
    cause: str = ""


async def verify(services: Services, job_id: int, collection: Collection | None = None) -> Verification:
    """Recompute a job's latest result, without a stake or a wallet.

    Its inputs come from peers, or from the `collection` of a campaign that is hosted on this machine.

    Raises:
        HydraError: No round has a result yet, or a file of the collection is damaged.
    """
    watch = services.watch
    history = watch.client.history
    watch.urgent.add(job_id)
    async with in_background(watch.run()):
        await watch.until_time(1)
        judge = judge_for(services, job_id)
        if isinstance(judge, CampaignJudge):
            extras.require(extras.Extra.VALIDATOR)  # the sandbox would report a missing library as a crash
        results: list[ResultProposed | RoundSettled] = [*history.find(ResultProposed, job_id=job_id)]
        results += history.find(RoundSettled, job_id=job_id)
        if not results:
            raise HydraError(f"job {job_id} has no result yet", remedy=f"see: hydra-node job show {job_id}")
        latest = max(results, key=lambda event: event.position())
        proposal = proposal_of(history, latest)
        # Only these are packed: one that the vote could not get would otherwise seem to have been censored.
        scored = judge.inputs_of(proposal) if isinstance(judge, CampaignJudge) and history.is_hosted else frozenset()
        if isinstance(latest, RoundSettled) and count_erased(scored, history, collection):
            check = Opinion.UNKNOWN
        else:
            if collection:
                await asyncio.to_thread(pack_collected, scored, collection, services.host.ipfs)
            deadline = watch.now + max(MIN_CHECK_SECONDS, lifecycle.job_state(history, job_id).window)
            async with in_background(judge.run()):
                check = await judge.check(proposal, deadline)
    # Backers need not serve inputs after appeals have ended.
    if check is Opinion.WITHHELD and watch.find(RoundSettled, vote_id=latest.vote_id):
        check = Opinion.UNKNOWN
    if check is not Opinion.UNKNOWN:
        return Verification(latest, check)
    if erased := count_erased(scored, history, collection):
        return Verification(latest, check, f"a withdrawal has erased {pluralize(erased, 'submission')}")
    if isinstance(judge, CampaignJudge):
        return Verification(latest, check, "no peer provided some of its submissions, which are kept only for a time")
    return Verification(latest, check, "peers delete training evidence when appeals end")
