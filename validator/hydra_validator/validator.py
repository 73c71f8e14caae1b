"""The validator service: staking plus the scoring, audit and dispute agents."""

import asyncio
from dataclasses import dataclass

from hydra_node.campaigns.keys import KeyExchange
from hydra_node.chain.amounts import format_hydra
from hydra_node.chain.contracts import actions
from hydra_node.chain.contracts.client import ChainClient
from hydra_node.chain.enums import Role
from hydra_node.chain.wallet.secrets import SecretStore
from hydra_node.errors import HydraError
from hydra_node.host import Host
from hydra_validator.audit.agent import AuditAgent, JobAudit
from hydra_validator.audit.verify import verify
from hydra_validator.juror import Juror
from hydra_validator.rounds import ScoringAgent
from hydra_validator.watch import Report, Watch


class CannotValidateError(HydraError):
    """The wallet has no validator stake, or too few tokens to stake."""


@dataclass(frozen=True, slots=True)
class ValidatorOptions:
    """Configuration of a `Validator`.

    Attributes:
        stake: Target total stake in wei; 0 leaves the stake unchanged.
        campaigns: IDs of the campaigns to score; empty means all.
        cluster: Address of the Ray cluster to score on; empty uses the local CPU cores.
        device: Torch device on which audits recompute gradients.
    """

    stake: int = 0
    campaigns: frozenset[int] = frozenset()
    cluster: str = ""
    device: str = "cpu"


class Validator:
    """A service that scores campaigns, audits training jobs and votes in disputes.

    Args:
        host: Running peer and block store.
        client: Chain client with the validator's wallet.
        secrets: Persistent store for votes between commit and reveal.
        options: Stake and scoring configuration.
        report: Called with `(event name, message, fields)` for every event.
    """

    _scoring_class: type[ScoringAgent] = ScoringAgent
    _audit_class: type[JobAudit] = JobAudit

    def __init__(
        self, host: Host, client: ChainClient, secrets: SecretStore, options: ValidatorOptions, report: Report
    ) -> None:
        self._client = client
        self._options = options
        self._report = report
        self._ipfs = host.ipfs
        self._watch = Watch(client, report)
        self._exchange = KeyExchange(host, client)
        self._scoring = self._scoring_class(
            self._watch,
            host.ipfs,
            self._exchange,
            secrets,
            report,
            campaigns=options.campaigns,
            cluster=options.cluster,
        )
        self._audit = AuditAgent(self._watch, host, report, self._audit_class, options.device)
        self._juror = Juror(self._watch, self._verify_result, report)

    async def run(self) -> None:
        """Top up the stake, then run all agents until canceled.

        Raises:
            CannotValidateError: The wallet has no stake, or cannot afford the requested one.
            HydraError: An unrecoverable chain error, such as a deployment mismatch.
        """
        await asyncio.to_thread(self._stake)
        try:
            async with asyncio.TaskGroup() as group:
                for agent in (self._watch, self._scoring, self._audit, self._juror):
                    group.create_task(agent.run(), name=type(agent).__name__)
                group.create_task(self._exchange.follow_revocations(), name="revocations")
        except* HydraError as failed:
            raise failed.exceptions[0] from None

    async def _verify_result(self, job_id: int) -> bool | None:
        """Return whether a job's latest result is reproducible, or None if the data is unavailable."""
        if self._watch.first("CampaignOpened", "SubmissionRegistry", jobId=job_id):
            return await self._scoring.holds(job_id)
        found = await verify(self._client, self._ipfs, job_id, self._report, self._options.device)
        return True if found.holds else None if found.missing else False

    def _stake(self) -> None:
        client, wanted = self._client, self._options.stake
        present = client.stakes.stake_of(Role.VALIDATOR, client.address)
        missing = wanted - present
        if missing > 0:
            tokens = client.token.balance_of(client.address)
            if tokens < missing:
                raise CannotValidateError(
                    f"the wallet {client.address} holds {format_hydra(tokens)}",
                    expected=f"{format_hydra(missing)} to stake",
                    remedy="lower --stake or fund the wallet",
                )
            actions.stake(client, Role.VALIDATOR, missing)
            present = client.stakes.stake_of(Role.VALIDATOR, client.address)
            self._report("staked", f"total stake: {format_hydra(present)}", {"stake_wei": present})
        if present == 0:
            raise CannotValidateError(
                f"{client.address} has no validator stake", remedy='pass --stake, such as "300 HYDRA"'
            )
