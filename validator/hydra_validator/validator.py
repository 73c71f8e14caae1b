"""The validator service, and the independent verification of a result."""

import asyncio
from dataclasses import dataclass
from ipaddress import ip_address

from hydra_node.chain.bindings.events import JobOpened, ResultProposed, RoundSettled, Staked
from hydra_node.chain.contracts import actions, lifecycle
from hydra_node.chain.enums import Kind, Role
from hydra_node.chain.finality import LOCAL_CHAINS
from hydra_node.chain.rpc.clock import format_timestamp
from hydra_node.chain.wallet.secrets import SecretStore
from hydra_node.errors import HydraError
from hydra_node.protocol.jobs import registration, rendezvous
from hydra_validator.campaign.judge import CampaignJudge
from hydra_validator.committee import funds, resources, retention
from hydra_validator.committee.agent import JobAgent
from hydra_validator.committee.judge import Check, Judge, Services
from hydra_validator.committee.policy import Policy
from hydra_validator.committee.votes import proposal_of

MIN_CHECK_SECONDS = 60


class CannotValidateError(HydraError):
    """The wallet has no validator stake, or too few tokens to stake."""


class NoResultError(HydraError):
    """A job has no result that could be verified."""


@dataclass(frozen=True, slots=True)
class Validator:
    """A service that sits on committees and juries, and appeals false results.

    Attributes:
        secrets: Persistent store for ballots between commit and reveal.
        stake: Target total stake in wei; 0 leaves the stake unchanged.
        announce: Whether to publish the host's address on chain, if it is public or the chain is local.
    """

    services: Services
    secrets: SecretStore
    stake: int = 0
    policy: Policy | None = None
    agent_class: type[JobAgent] = JobAgent
    announce: bool = True

    async def run(self) -> None:
        """Top up the stake, then take part in every job until canceled.

        Raises:
            CannotValidateError: The wallet has no stake, or cannot afford the requested one.
            MachineTooSmallError: The machine is below the deployment's minimum, so nothing was staked.
            HydraError: An unrecoverable chain error, such as a deployment mismatch.
        """
        await asyncio.to_thread(self._top_up)
        # The other members of a committee find this validator by its key.
        await asyncio.to_thread(registration.bind_peer, self.services.watch.client, self.services.host.identity)
        if self.announce:
            await asyncio.to_thread(self._announce)
        watch, appealing = self.services.watch, asyncio.Lock()
        policy = self.policy or Policy(watch.client.currency)
        seen: set[int] = set()
        try:
            async with asyncio.TaskGroup() as group:
                for service in (watch.run, self.services.keys.follow_revocations):
                    group.create_task(service(), name=service.__qualname__)
                for duty in (
                    retention.fetch_results,
                    retention.delete_expired,
                    funds.mature_stake,
                    funds.limit_weights,
                    funds.collect_fees,
                ):
                    group.create_task(duty(self.services), name=duty.__qualname__)
                while True:
                    await watch.next_update()
                    for job_id in {event.job_id for event in watch.find(JobOpened, final=True)} - seen:
                        seen.add(job_id)
                        agent = self.agent_class(judge_for(self.services, job_id), self.secrets, policy, appealing)
                        group.create_task(agent.run(), name=f"job {job_id}")
        except* HydraError as failed:
            raise failed.exceptions[0] from None

    def _announce(self) -> None:
        host, client = self.services.host, self.services.watch.client
        if ip_address(host.address.host).is_global or client.deployment.chain_id in LOCAL_CHAINS:
            rendezvous.announce(client, host.identity, host.address)
        else:
            text = f"{host.address.host} is not public, so this validator may miss work; pass --listen and --announce"
            self.services.report("not_announced", text, {})

    def _top_up(self) -> None:
        client = self.services.watch.client
        key = actions.prepare_top_up(client, Role.VALIDATOR)
        present = client.stakes.stake_of(Role.VALIDATOR, client.address)
        try:
            resources.check_machine(client.escrow.limits(), self.services.host.store)
        except resources.MachineTooSmallError as error:
            if not present or self.stake > present:
                raise
            self.services.report("machine_too_small", str(error), {})  # stopping would abandon accepted jobs
        if (missing := self.stake - present) > 0:
            if (tokens := client.token.balance_of(client.address)) < missing:
                raise CannotValidateError(
                    f"the wallet {client.address} holds {client.currency.format(tokens)}",
                    expected=f"{client.currency.format(missing, 'up')} to stake",
                    remedy="lower --stake or fund the wallet",
                )
            staked = actions.stake(client, Role.VALIDATOR, missing, key).event(Staked)
            text = f"total stake: {client.currency.format(self.stake)}"
            if maturity := client.stakes.maturity_seconds():
                text += f"; the new stake counts from {format_timestamp(staked.timestamp + maturity)}"
            self.services.report("staked", text, {"stake_wei": self.stake})
        elif present:
            self.services.report("staked", f"total stake: {client.currency.format(present)}", {"stake_wei": present})
        else:
            raise CannotValidateError(
                f"{client.address} has no validator stake",
                remedy=f'pass --stake, such as "400 {client.currency.symbol}"',
            )


def judge_for(services: Services, job_id: int) -> Judge:
    """Return the judge for a job's kind. Raises UnknownJobError."""
    kind = lifecycle.job_state(services.watch.client.history, job_id).kind
    if kind == Kind.CAMPAIGN:
        return CampaignJudge(services, job_id)
    from hydra_validator.audit.judge import TrainingJudge  # loads the kernels, which an idle validator does not need

    return TrainingJudge(services, job_id)


async def verify(services: Services, job_id: int) -> tuple[ResultProposed | RoundSettled, Check]:
    """Recompute a job's latest result from public data, without a stake or a wallet.

    Returns:
        The result's `ResultProposed` or `RoundSettled` event, and whether it holds.

    Raises:
        NoResultError: No round has a result yet.
    """
    watch, history = services.watch, services.watch.client.history
    try:
        async with asyncio.TaskGroup() as group:
            polling = group.create_task(watch.run())
            await watch.until_time(1)
            judge = judge_for(services, job_id)
            results = [
                each
                for each in history.all()
                if isinstance(each, ResultProposed | RoundSettled) and each.job_id == job_id
            ]
            if not results:
                raise NoResultError(f"job {job_id} has no result yet", remedy=f"see: hydra-node job show {job_id}")
            running = group.create_task(judge.run())
            deadline = watch.now + max(MIN_CHECK_SECONDS, lifecycle.job_state(history, job_id).window)
            check = await judge.check(proposal_of(history, results[-1]), deadline)
            polling.cancel()
            running.cancel()
    except* HydraError as failed:
        raise failed.exceptions[0] from None
    # Backers need not serve inputs after appeals have ended.
    final = watch.find(RoundSettled, vote_id=results[-1].vote_id)
    return results[-1], Check.UNKNOWN if final and check is Check.WITHHELD else check
