"""The end-to-end demo on one machine, from deployment to final claims, with one process per participant.

The runner only starts, kills and restarts processes and reads their output. Failures are detected by the report, which
a separate process computes from the chain and the block store.
"""

from __future__ import annotations

import asyncio
import contextlib
import json
import sys
import time
from collections.abc import Awaitable, Callable, Sequence
from dataclasses import asdict, dataclass, field
from pathlib import Path
from typing import Any

from hydra_node.chain.contracts.client import ChainClient
from hydra_node.chain.contracts.deploy import PLAN, Funds, Parameters, deploy, fund
from hydra_node.chain.deployment import Deployment
from hydra_node.chain.files import write_private
from hydra_node.chain.rpc.client import Rpc
from hydra_node.chain.tx.sender import Sender
from hydra_node.chain.wallet.keystore import Kdf, Wallet, WalletStore
from hydra_node.demo import facts, workspace
from hydra_node.demo.participants import PARTICIPANTS, SPONSOR, TERMS, Participants, Role
from hydra_node.demo.scenario import digits_scenario
from hydra_node.devnet import brownie, chains, network_file, services
from hydra_node.devnet.supervisor import Event, Participant, ParticipantFailedError, Supervisor
from hydra_node.devnet.time_warp import TimeWarp
from hydra_node.errors import HydraError
from hydra_node.host import read_api_address
from hydra_node.processes import python_command

NODE, VALIDATOR = "hydra_node", "hydra_validator"
ETHER = 10**18
LICENSE = "CC0-1.0"
PARAMETERS = Parameters(appeal_seconds=2, grace_seconds=4)
PORT_ATTEMPTS = 3
TRAINING_SECONDS = 240

Stage = Callable[[str], None]


class UnknownComponentError(HydraError):
    """`--without` names an unknown participant or contract."""


def program_name() -> str:
    """Return the command that started this program, which is not on PATH unless its virtualenv is activated."""
    return " ".join(python_command("-m", NODE)) if Path(sys.argv[0]).name == "__main__.py" else sys.argv[0]


def create_wallet(home: Path) -> str:
    """Create the directory `home` with a wallet named after it and its password file. Return the address."""
    home.mkdir()
    password = f"password of {home.name}"
    write_private(home / "password", password.encode())
    return WalletStore(home / "keystore", kdf=Kdf.LIGHT).new(home.name, password).address


async def start_chain(supervisor: Supervisor, kind: str, data: Path) -> chains.LocalChain:
    """Start a chain, retrying if it exits at startup, e.g. after losing a race for its port."""
    await asyncio.to_thread(data.mkdir, exist_ok=True)
    for _ in range(PORT_ATTEMPTS):
        command = chains.command(chains.ChainSpec(kind, block_time=1, data=data))
        participant = await supervisor.start("chain", command.arguments)
        ready = asyncio.create_task(asyncio.to_thread(chains.wait_ready, command.rpc_url, timeout=chains.START_SECONDS))
        assert participant.process is not None
        ended = asyncio.create_task(participant.process.wait())
        await asyncio.wait({ready, ended}, return_when=asyncio.FIRST_COMPLETED)
        if not ended.done():
            ended.cancel()
            return chains.LocalChain(command.rpc_url, await ready)
        ready.cancel()
    raise participant.failure("failed to start")


def components() -> frozenset[str]:
    """Return the valid values of `--without`: participants, participant kinds and contracts."""
    contracts = {f"contract:{step['contract']}" for step in json.loads(PLAN.read_text())["deployments"]}
    kinds = {role.kind for role in PARTICIPANTS.everyone}
    names = {role.name for role in PARTICIPANTS.everyone}
    return frozenset(contracts | kinds | {f"{kind}s" for kind in kinds} | names | {"serve"})


@dataclass(frozen=True, slots=True)
class DemoOptions:
    """Demo options. `without` omits participants by name or kind, or a contract's code (contract:NAME)."""

    chain: str = "embedded"
    seed: int = 1
    out: Path = Path("build/demo-report.json")
    without: frozenset[str] = frozenset()
    participants: Participants = PARTICIPANTS

    def __post_init__(self) -> None:
        if unknown := sorted(self.without - components()):
            raise UnknownComponentError(
                f"unknown demo component {unknown[0]!r}", expected=f"one of {', '.join(sorted(components()))}"
            )

    @property
    def workspace(self) -> Path:
        return workspace.path_for(self.out)


@dataclass(slots=True)
class Network:
    """Connection settings passed to every participant."""

    rpc_url: str
    deployment: Path
    bootstrap: tuple[str, ...] = ()


@dataclass(slots=True)
class Demo:
    """One run of the demo."""

    options: DemoOptions
    supervisor: Supervisor
    stage: Stage
    network: Network | None = None
    time_warp: asyncio.Task[None] | None = None
    resources: contextlib.AsyncExitStack = field(default_factory=contextlib.AsyncExitStack)
    addresses: dict[str, str] = field(default_factory=dict)
    failures: list[str] = field(default_factory=list)
    started: float = field(default_factory=time.time)

    async def run(self) -> dict[str, Any]:
        """Run all stages and return the report, even if some fail. The caller must hold the workspace lock."""
        self._prepare_workspace()
        async with self.supervisor.running(), self.resources:
            self.stage("the chain starts and the contracts are deployed")
            self.network = await self._network()
            if self.network.bootstrap:
                folder = self.options.workspace
                network_file.write(folder, self.network.rpc_url, self.network.bootstrap)
                self.stage(
                    f"to watch it in the browser, from another terminal: {program_name()} dashboard --demo {folder}"
                )
            for run_stage in (self._campaign, self._training, self._claims):
                try:
                    await run_stage()
                except ParticipantFailedError as error:
                    self.failures.append(str(error))
                    self.stage(f"stage failed: {error}")
            assert self.time_warp is not None
            self.time_warp.cancel()
            self.stage("another process computes the report from the chain and the store")
            return await self._report()

    # --- preparation --------------------------------------------------------------------------------------------

    def _prepare_workspace(self) -> None:
        workspace.clear(self.options.workspace)
        self.options.out.unlink(missing_ok=True)
        scenario = digits_scenario(self.options.seed)
        for role in self._participants.everyone:
            self.addresses[role.name] = create_wallet(self._folder(role.name))
        scenario.reference.save(self._folder(SPONSOR.name) / "reference.npz")
        scenario.test.save(self._test)
        for role in self._participants.contributors:
            scenario.contributors[role.name].save(self._folder(role.name) / "data.npz")

    @property
    def _participants(self) -> Participants:
        return self.options.participants

    def _folder(self, name: str) -> Path:
        return self.options.workspace / name

    @property
    def _test(self) -> Path:
        return self.options.workspace / "test.npz"

    @property
    def _baseline(self) -> Path:
        return self.options.workspace / "baseline.json"

    def _is_enabled(self, role: Role) -> bool:
        return not {role.name, role.kind, f"{role.kind}s"} & self.options.without

    def _enabled(self, roles: Sequence[Role]) -> list[Role]:
        return [role for role in roles if self._is_enabled(role)]

    async def _network(self) -> Network:
        chain = await self._chain()
        path = self.options.workspace / "deployment.json"
        rpc = Rpc(chain.rpc_url, chain_id=chain.chain_id)
        wallet = Wallet.from_key(chain.deployer_key())
        sender = Sender(rpc, wallet, self.options.workspace / "deployer")
        if self.options.chain == "ganache":
            await asyncio.to_thread(brownie.deploy, chain.rpc_url, path, PARAMETERS, self.options.workspace)
            deployment = Deployment.load(path)
            await asyncio.to_thread(deployment.check, rpc)
        else:
            deployment = await asyncio.to_thread(deploy, rpc, sender, path, PARAMETERS)
        everyone = self._participants.everyone
        grants = {self.addresses[role.name]: Funds(ether=10 * ETHER, tokens=role.tokens) for role in everyone}
        await asyncio.to_thread(fund, sender, deployment, grants)
        self._remove_contracts(deployment, path)
        contributors = len(self._enabled(self._participants.contributors))
        client = ChainClient(rpc, deployment)
        self.time_warp = asyncio.create_task(TimeWarp(client, contributors).run(), name="time-warp")
        return Network(chain.rpc_url, path, await self._start_bootstrap_peer(client))

    async def _chain(self) -> chains.LocalChain:
        kind = chains.parse_kind(self.options.chain)
        if kind is None:
            return await asyncio.to_thread(chains.attach, self.options.chain)
        return await start_chain(self.supervisor, kind, self.options.workspace / "chain")

    def _remove_contracts(self, deployment: Deployment, path: Path) -> None:
        removed = [name.removeprefix("contract:") for name in self.options.without if name.startswith("contract:")]
        if removed:
            addresses = {**deployment.addresses, **dict.fromkeys(removed, f"0x{0xDEAD:040x}")}
            deployment.model_copy(update={"addresses": addresses}).save(path)

    async def _start_bootstrap_peer(self, client: ChainClient) -> tuple[str, ...]:
        if "serve" in self.options.without:
            return ()
        start = ("node", "start", "--foreground", "--locked")
        command = _python(NODE, *start, "--data-dir", str(self._folder("serve")), "--json")
        peer = await self.supervisor.start("serve", command, services.isolated_env(self._folder("serve")))
        serving = await peer.wait_for(_is("serving"), "its address", 60)
        await self.resources.enter_async_context(
            facts.archiving(client.history, read_api_address(self._folder("serve")))
        )
        return (str(serving["address"]),)

    # --- stages -------------------------------------------------------------------------------------------------

    async def _campaign(self) -> None:
        self.stage("validators stake; the sponsor opens a campaign for labeled digits")
        stake = ("--stake", f"{TERMS.validator_stake} wei", "--yes")
        roles = self._enabled(self._participants.validators)
        validators = [await self._start(role, VALIDATOR, "run", *stake, *_adversary(role)) for role in roles]
        await self._wait_all(validators, "staked", 60)  # the draw counts only earlier stake
        sponsor = await self._start(SPONSOR, NODE, *self._campaign_arguments())
        campaign = str((await sponsor.wait_for(_is("campaign_created"), "an open campaign", 60))["campaign"])
        self.stage("honest and dishonest contributors commit to their data")
        contributors = self._enabled(self._participants.contributors)
        early = [role for role in contributors if role.adversary != "copies"]
        await self._wait_all([await self._contribute(role, campaign) for role in early], "committed", 60)
        late = [role for role in contributors if role not in early]
        await self._wait_all([await self._contribute(role, campaign) for role in late], "committed", 30)
        self.stage("trainers stake and wait for work; contributors reveal")
        for role in self._enabled(self._participants.trainers):
            await self._start(role, NODE, *_training_arguments(role))
        self.stage("validators fetch, score, commit and reveal")
        await sponsor.wait_for(_is("dataset"), "an accepted dataset", 200)
        await sponsor.wait_exit(60)

    async def _training(self) -> None:
        sponsor = self.supervisor.participants.get(SPONSOR.name)
        dataset = sponsor.last("dataset") if sponsor else None
        if dataset is None:
            raise ParticipantFailedError("there is no dataset to train on")
        self.stage("the accepted data became a dataset; the sponsor opens a training job on it")
        sponsor = await self._start(SPONSOR, NODE, *self._job_arguments(str(dataset["cid"])))
        await sponsor.wait_for(_is("job_created"), "an open training job", 60)
        self.stage("trainers train by All-Reduce, peer to peer")
        for role in self._enabled(self._participants.trainers):
            if role.fate:
                await self._kill_and_restart(role)
        await sponsor.wait_for(_is("job_settled"), "the settlement of the training", TRAINING_SECONDS)
        await sponsor.wait_exit(60)

    async def _kill_and_restart(self, role: Role) -> None:
        trainer = self.supervisor.participants[role.name]
        half = TERMS.steps // 2
        await trainer.wait_for(
            lambda event: event.get("event") == "step" and event["step"] >= half, "the midpoint", 180
        )
        await self.supervisor.kill(role.name)
        self.stage(f"trainer {role.name} is killed with SIGKILL and restarted while the others continue")
        await self.supervisor.restart(role.name)

    async def _claims(self) -> None:
        self.stage("participants claim their rewards while the single-process baseline trains")
        baseline = await self._start_baseline()
        started = self.supervisor.participants
        paid = (*self._participants.contributors, *self._participants.trainers)
        running = [started[role.name] for role in paid if role.name in started]
        await asyncio.gather(*(self._wait_or_stop(participant) for participant in running))
        await self._wait_or_stop(baseline)

    async def _start_baseline(self) -> Participant:
        files = ("--data-dir", str(self._folder("baseline")), "--test", str(self._test), "--out", str(self._baseline))
        arguments = [*self._network_arguments(), *files]
        return await self.supervisor.start("baseline", _python("hydra_node.demo.baseline", *arguments))

    async def _wait_or_stop(self, participant: Participant) -> None:
        try:
            await participant.wait_exit(90)
        except ParticipantFailedError as error:
            self.failures.append(str(error))
            await self.supervisor.stop(participant.name)

    async def _report(self) -> dict[str, Any]:
        participants = {
            role.name: {**asdict(role), "address": self.addresses[role.name]} for role in self._participants.everyone
        }
        participants_file = self.options.workspace / "participants.json"
        participants_file.write_text(json.dumps(participants), encoding="utf-8")
        arguments = [
            *self._network_arguments(),
            *("--data-dir", str(self._folder("report"))),
            *("--participants", str(participants_file), "--test", str(self._test), "--baseline", str(self._baseline)),
            *("--processes", str(len(self.supervisor.participants) + 1), "--started", str(self.started)),
            *("--peak-memory", str(self.supervisor.peak_memory), "--out", str(self.options.out)),
        ]
        process = await self.supervisor.start("report", _python("hydra_node.demo.report", *arguments))
        await process.wait_exit(180)
        try:
            report: dict[str, Any] = json.loads(self.options.out.read_text(encoding="utf-8"))
        except (OSError, ValueError):
            raise ParticipantFailedError("the report was not written", remedy=f"see {process.log}") from None
        return report

    # --- command lines ------------------------------------------------------------------------------------------

    async def _start(self, role: Role, module: str, *arguments: str) -> Participant:
        if not self._is_enabled(role):
            raise ParticipantFailedError(f"{role.name} is excluded by --without")
        command = _python(module, *arguments, *self._common(role), "--json")
        return await self.supervisor.start(role.name, command)

    async def _contribute(self, role: Role, campaign: str) -> Participant:
        file = str(self._folder(role.name) / "data.npz")
        arguments = ("data", "submit", "--campaign", campaign, "--file", file, "--licence", LICENSE, "--yes")
        return await self._start(role, NODE, *arguments)

    async def _wait_all(self, participants: Sequence[Participant], event: str, timeout: float) -> None:
        waits: list[Awaitable[Event]] = [p.wait_for(_is(event), event, timeout) for p in participants]
        for result in await asyncio.gather(*waits, return_exceptions=True):
            if isinstance(result, ParticipantFailedError):
                self.failures.append(str(result))
            elif isinstance(result, BaseException):
                raise result

    def _common(self, role: Role) -> list[str]:
        data = self._folder(role.name) / "data"
        return [*self._network_arguments(), *self._wallet(role), "--data-dir", str(data)]

    def _wallet(self, role: Role) -> list[str]:
        home = self._folder(role.name)
        secret = ("--password-file", str(home / "password"))
        return ["--keystore", str(home / "keystore"), "--wallet", role.name, *secret]

    def _network_arguments(self) -> list[str]:
        assert self.network is not None
        return [
            *("--rpc", self.network.rpc_url, "--deployment", str(self.network.deployment)),
            *(part for peer in self.network.bootstrap for part in ("--bootstrap", peer)),
        ]

    def _campaign_arguments(self) -> list[str]:
        return [
            *("campaign", "create", "--reference", str(self._folder(SPONSOR.name) / "reference.npz")),
            *("--title", "handwritten digits", "--classes", "10", "--scale", "16", "--licence", LICENSE),
            *("--reward", f"{TERMS.campaign_reward} wei", "--bond", f"{TERMS.bond} wei"),
            *("--commit-seconds", str(TERMS.commit_seconds), "--reveal-seconds", str(TERMS.reveal_seconds)),
            *("--window", str(TERMS.window), "--validator-fee", f"{TERMS.campaign_fee} wei", "--yes"),
        ]

    def _job_arguments(self, dataset: str) -> list[str]:
        return [
            *("job", "create", "--dataset", dataset, "--reward", f"{TERMS.training_reward} wei"),
            *("--rate", f"{TERMS.rate_per_sample} wei", "--steps", str(TERMS.steps)),
            *("--batch", str(TERMS.global_batch), "--round-steps", str(TERMS.round_steps)),
            *("--audit-rate", str(TERMS.audit_rate)),
            *("--seed", str(self.options.seed)),
            *("--min-stake", f"{TERMS.trainer_min_stake} wei", "--window", str(TERMS.window)),
            *("--min-trainers", str(len(self._enabled(self._participants.trainers)))),
            *("--validator-fee", f"{TERMS.training_fee} wei", "--post-seconds", str(TERMS.post_seconds)),
            *("--timeout", f"{TRAINING_SECONDS * self.supervisor.timeout_scale:.0f}", "--yes"),
        ]


def _training_arguments(role: Role) -> list[str]:
    arguments = ["stake-and-train", "--job", "auto", "--stake", f"{TERMS.trainer_stake} wei", "--yes"]
    if role.cpu_limit < 1:
        arguments += ["--cpu-limit", f"{role.cpu_limit:.4f}"]
    if role.adversary:
        arguments += ["--adversary", f"{role.adversary}@{TERMS.cheat_from_step}"]
    return arguments


def _adversary(role: Role) -> list[str]:
    return ["--adversary", role.adversary] if role.adversary else []


def _python(module: str, *arguments: str) -> list[str]:
    return python_command("-m", module, *arguments)


def _is(kind: str) -> Callable[[Event], bool]:
    return lambda event: event.get("event") == kind
