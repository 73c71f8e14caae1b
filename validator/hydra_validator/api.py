"""The Python API of the validator: start a validator with `run`, or recompute a job's result with `verify`."""

from dataclasses import dataclass, replace
from typing import Annotated, Any

from msgspec import Meta

from hydra_node.chain.amounts import Amount
from hydra_node.chain.enums import Role
from hydra_node.client.client import Client
from hydra_node.events import Listener, Notice
from hydra_node.funds.account import confirm_stake
from hydra_node.networks.own_host import own_collections
from hydra_node.p2p.node.peer import RELAY_SPEED, PeerOptions
from hydra_node.protocol.access import require_reader
from hydra_node.session.node import WalletNode
from hydra_node.session.operation import Operation
from hydra_node.system import extras
from hydra_node.system.options import Options
from hydra_node.system.sandbox import confinement
from hydra_node.system.sandbox.confinement import DeviceAccess
from hydra_validator import validator
from hydra_validator.committee.agent import JobAgent
from hydra_validator.committee.judge import Opinion, Services
from hydra_validator.committee.policy import ValidatorPolicy
from hydra_validator.events import ResultChecked, ValidatorTopic
from hydra_validator.validator import Validator


@dataclass(frozen=True, kw_only=True)
class ValidatorOptions(Options):
    """The settings of a validator: its stake, its limits on risk, and the lowest pay for which it accepts a job.

    Amounts are tokens, such as 400 or "0.5 USDC".
    """

    stake: Amount = ""
    """Top up the validator stake to this amount first."""
    appeal_budget: Amount = ""
    """The most to lose on appeals in 30 days. Default: half of the stake, plus the cost of one appeal."""
    max_bond: Amount = ""
    """The most to risk on one accusation. Jobs that ask more are declined. Default: a quarter of the stake."""
    hourly_fee: Amount = ""
    """Lowest pay for an hour of computation. Default: 0.1 tokens."""
    storage_fee: Amount = ""
    """Lowest pay for storing a GB for 30 days. Default: 0.02 tokens."""
    annual_return: Annotated[float, Meta(ge=0, le=1_000_000)] = 5.0
    """Lowest yearly return on allocated stake, in percent."""
    device: str = ""
    """Device for audits: auto, cpu, or cards such as cuda:0. Default: the setting `device`."""
    no_announce: bool = False
    """Do not publish the node's address on chain, even if it is public or the chain is local."""


def run(client: Client, *, agent_class: type[JobAgent] = JobAgent, **given: Any) -> Operation[None]:
    """Start a validator in the background. It scores campaigns, audits jobs and appeals false results until canceled.

    Args:
        client: The client that holds the validator's wallet and receives its events.
        agent_class: A subclass of `JobAgent` that replaces how the validator acts in each job, as the demo's cheats do.
        **given: Fields of `ValidatorOptions`, such as `stake=400`.

    Returns:
        The running operation. Cancel it to stop the validator.
    """
    options = ValidatorOptions(**given)
    session = client.session
    # On a public chain, any validator can be drawn for a campaign's jury, so it needs the libraries for scoring. A
    # host's validator is the only one of its network, and can decline campaigns.
    if session.host_key is None:
        extras.require(extras.Extra.VALIDATOR)
    node = WalletNode(session)
    if session.config.announce:
        options.reject_changed("--announce", "no_announce")
    device = _checked_device(options.device or session.device)
    chain = session.connect(signing=True, daemon=True)

    def wei(amount: Amount) -> int | None:
        return None if amount == "" else chain.currency.parse(str(amount))

    policy = ValidatorPolicy(
        chain.currency,
        wei(options.hourly_fee),
        options.annual_return,
        wei(options.appeal_budget),
        wei(options.storage_fee),
        wei(options.max_bond),
    )
    confinement.warn_if_unconfined(session.note, DeviceAccess.of(device))
    total = confirm_stake(session, chain, Role.VALIDATOR, options.stake)

    async def work(report: Listener) -> None:
        # Trainers do not relay, so those behind NAT depend on validators.
        async with node.exclusive(chain, PeerOptions(relay_limit=RELAY_SPEED), is_protected=True) as (host, me):
            me.update(validates=True)
            text = f"validator {chain.address} at {host.address}"
            details = {"address": chain.address, "peer": str(host.peer_id), "listen": str(host.address)}
            report(Notice(text, ValidatorTopic.VALIDATOR_STARTED, details=details))
            services = replace(Services.create(host, chain, report, device), is_retiring=me.must_retire)
            is_automatic = not (options.no_announce or session.config.announce)
            await Validator(services, node.secrets(), total, policy, agent_class, is_automatic).run()

    return session.start(work, daemon=chain)


def verify(client: Client, job: int, *, device: str = "") -> ResultChecked:
    """Recompute the latest result of a job or campaign. This needs no stake or wallet.

    On a hosted network, a campaign's result can be checked until one of its submissions is withdrawn.

    Args:
        client: The client whose chain and network to use.
        job: The ID of the training job or campaign.
        device: Where to recompute gradients: "auto", "cpu", or cards such as "cuda:0". Default: the setting `device`.

    Returns:
        Whether the result on chain is correct, and whether it is worth appealing.

    Raises:
        HydraError: No round has a result yet, or the job is a campaign and the `validator` extra is not installed. A
            training job needs no extra.
    """
    chain = client.session.reader
    collections = own_collections(client.session.config.home, client.session.host_key)
    collection = collections.get(job) if collections else None

    async def check(report: Listener) -> ResultChecked:
        async with WalletNode(client.session).ephemeral(chain) as host:
            await require_reader(host, chain, job)
            services = Services.create(host, chain, report, _checked_device(device or client.session.device))
            event, opinion, cause = await validator.verify(services, job, collection)
        hint = cause and f"; {cause}"
        checked = ResultChecked(
            f"the result of round {event.round} {opinion.value}{hint}",
            holds=opinion is Opinion.HOLDS,
            warrants_appeal=opinion.warrants_appeal,
            check=opinion.name.lower(),
            root=event.result.root.hex(),
            total_wei=event.result.total,
            job=job,
            round=event.round,
        )
        report(checked)
        return checked

    return client.session.run(check)


def _checked_device(device: str) -> str:
    """Return the name of a device, or raise if it is unusable.

    The CPU is not tested until the first job, because the test loads libraries that an idle validator does not need.
    """
    if device in ("auto", "cpu"):
        return device
    from hydra_node.compute.exact import devices

    devices.require(device)
    return device
