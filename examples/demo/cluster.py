"""The runner of both demos: a private devnet on which every participant runs in its own process.

Example:
    async with Cluster.start(folder, [Node("a"), Node("b")], [Node("validator")]) as cluster:
        await cluster.open_job("--model", "mlp", "--data", "digits.npz")
        outcome = await cluster.finish()
"""

import argparse
import asyncio
import contextlib
import os
import tempfile
from collections import Counter
from collections.abc import AsyncIterator, Mapping, Sequence
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any, Self

import tomlkit

from examples.demo import brownie, facts
from examples.demo.supervision import Listener, Supervisor, all_cores_for_torch
from examples.demo.waiting import wait_until
from hydra_node.allreduce.core.record import StepRecord
from hydra_node.chain.amounts import HYDRA_TOKEN
from hydra_node.chain.contracts.client import ChainClient
from hydra_node.chain.contracts.deploy import Funds, deploy, fund
from hydra_node.chain.contracts.plan import Parameters
from hydra_node.chain.deployment import Deployment
from hydra_node.chain.enums import Kind, Role
from hydra_node.chain.rpc.client import Rpc
from hydra_node.chain.rpc.clock import chain_time
from hydra_node.chain.tx.sender import Sender
from hydra_node.chain.wallet.keystore import Kdf, Wallet, WalletStore
from hydra_node.devnet import chains, network_file
from hydra_node.devnet.accounts import dev_accounts
from hydra_node.ipfs.blocks import Blocks
from hydra_node.ipfs.kubo.client import IpfsClient
from hydra_node.p2p.host import API_FILE
from hydra_node.system import filesystem
from hydra_node.system.filesystem import private_directory, write_private
from hydra_node.system.processes import python_command

CHECKOUT = Path(__file__).resolve().parents[2]
NODE, VALIDATOR = "hydra_node", "hydra_validator"
SPONSOR = "sponsor"
FUNDS = Funds(ether=10 * 10**18, tokens=1_000_000 * HYDRA_TOKEN.unit)
STAKE = "1000 HYDRA"
PARAMETERS = Parameters(appeal_seconds=2, grace_seconds=4)


@dataclass(frozen=True, slots=True)
class Node:
    """A participant, with additional arguments and environment variables, and a command that wraps it.

    A trainer or validator with an `attack` runs its program in `examples.demo.adversaries` instead of the honest one.
    """

    name: str
    arguments: tuple[str, ...] = ()
    env: Mapping[str, str] = field(default_factory=dict)
    wrapper: Sequence[str] = ()
    attack: str = ""

    @property
    def honest(self) -> bool:
        return not self.attack


@dataclass(frozen=True, slots=True)
class Earnings:
    """A participant's samples in certified steps, their price (`owed`), and its payment and penalty, in wei."""

    samples: int
    owed: int
    paid: int
    slashed: int


@dataclass(frozen=True, slots=True)
class Outcome:
    """A settled job: its certified steps in order, and accounts by name."""

    job: int
    steps: list[StepRecord]
    accounts: dict[str, Earnings]


class Cluster(Supervisor):
    """A chain, a bootstrap peer, a sponsor, trainers and validators. Create one with `start`.

    Attributes:
        addresses: The funded wallets, by participant.
        env: The variables that connect a participant to this network instead of the user's.
    """

    client: ChainClient
    ipfs: Blocks

    def __init__(self, folder: Path, trainers: Sequence[Node], validators: Sequence[Node], listener: Listener) -> None:
        self.folder = folder.absolute()
        self.trainers = trainers
        self.validators = validators
        super().__init__(self.folder / "logs", listener)
        self.addresses: dict[str, str] = {}
        unset = ("HYDRA_RPC", "HYDRA_BOOTSTRAP", "HYDRA_LISTEN", "HYDRA_UPLOAD_LIMIT")
        self.env = {**dict.fromkeys(unset, ""), "HYDRA_DEPLOYMENT": str(self.folder / "deployment.json")}
        # The user is waiting for these trainers, and they compete with the validators for one machine.
        self.env |= {"HYDRA_PRIORITY": "normal", "HYDRA_ON_BATTERY": "yes"}

    @classmethod
    @contextlib.asynccontextmanager
    async def start(
        cls,
        folder: Path,
        trainers: Sequence[Node],
        validators: Sequence[Node],
        listener: Listener = lambda *_: None,
        *,
        others: Sequence[str] = (),
        chain: str = "embedded",
        listen: str = "",
        cleanup: bool = False,
        eager: bool = False,
        parameters: Parameters = PARAMETERS,
    ) -> AsyncIterator[Self]:
        """Start the network and fund the participants. All processes are stopped on exit.

        Args:
            folder: An empty directory. It receives `logs` and one data directory per participant, by name.
            trainers: Started by `start_trainers`.
            validators: Started by `start_validators`.
            listener: Called with the participant's name for every JSON event.
            others: Names of further participants that need a wallet.
            chain: A key of `chains.PROGRAMS`, or the URL of a running chain with developer accounts.
            listen: HOST:PORT of the bootstrap peer; loopback by default.
            cleanup: Whether to delete the large directories of trainers and validators on exit.
            eager: Whether the embedded chain mines each transaction on arrival, which no real chain does.
            parameters: The deployment's limits and delays.
        """
        self = cls(folder, trainers, validators, listener)
        workers = [node.name for node in (*trainers, *validators)]
        async with contextlib.AsyncExitStack() as stack:
            if cleanup:
                for name in workers:
                    stack.callback(filesystem.discard, self.folder / name)
            await stack.enter_async_context(self.running())
            bootstrap = Node("serve", env={"HYDRA_LISTEN": listen})
            await self.spawn(bootstrap, NODE, "volunteer", "start", "--no-train", "--foreground")
            rpc_url = await self._start_chain(chain, eager=eager)
            await asyncio.to_thread(self._deploy, chain, rpc_url, [SPONSOR, *workers, *others], parameters)
            peer = await self.event("serve", "serving")
            self.env |= {"HYDRA_RPC": rpc_url, "HYDRA_BOOTSTRAP": peer["address"]}
            network_file.write(self.folder, rpc_url, (peer["address"],))
            api = (self.folder / "serve" / API_FILE).read_text(encoding="ascii")
            with IpfsClient(api) as self.ipfs:
                yield self

    async def spawn(self, node: Node, module: str, *arguments: str) -> None:
        """Start `python -m MODULE ARGUMENTS --json` on this network, with the node's wallet and data directory."""
        if not node.honest:
            self.may_fail.add(node.name)
        home = self.folder / node.name
        own = {
            "HYDRA_HOME": str(home),
            "HYDRA_DATA_DIR": str(home),
            "HYDRA_WALLET": node.name,
            "HYDRA_KEYSTORE": str(home / "keystore"),
            "HYDRA_PASSWORD_FILE": str(home / "password"),
        }
        if module not in (NODE, VALIDATOR):
            # The examples are not installed, and `python_command` does not import from the current directory.
            own["PYTHONPATH"] = os.pathsep.join(filter(None, (str(CHECKOUT), os.environ.get("PYTHONPATH"))))
        command = python_command("-m", module, *arguments, *node.arguments, "--json")
        await self.launch(node.name, [*node.wrapper, *command], {**own, **self.env, **node.env})

    async def command(self, *arguments: str) -> None:
        """Run a `hydra-node` command to completion as the sponsor, while it has no job open."""
        await self.spawn(Node(SPONSOR), NODE, *arguments)
        await self.exits(SPONSOR)

    async def start_validators(self, stake: str) -> None:
        """Start the validators and wait until they have staked, because a job's draw counts only earlier stake."""
        for node in self.validators:
            if node.honest:
                await self.spawn(node, VALIDATOR, "run", "--stake", stake, "--yes")
            else:
                await self.spawn(node, "examples.demo.adversaries.validator", node.attack, "--stake", stake)
        for node in self.validators:
            await self.event(node.name, "staked")
        # "Earlier" is by timestamp, which blocks may share.
        staked_at = await asyncio.to_thread(chain_time, self.client.rpc)
        await wait_until(self.client.rpc, staked_at + 1, self.stall_seconds)

    async def start_trainers(self, stake: str) -> None:
        """Start the trainers, which join the next job."""
        for node in self.trainers:
            if node.honest:
                await self.spawn(node, NODE, "stake-and-train", "--stake", stake, "--yes")
            else:
                await self.spawn(node, "examples.demo.adversaries.trainer", node.attack, "--stake", stake)

    async def open_job(self, *arguments: str, stake: str = STAKE, **keys: object) -> None:
        """Run `job create`, start the validators and trainers, and wait until the job is open.

        The `keys`, such as `audit_rate=1`, go into a job file, as with `with_keys`.
        """
        arguments = tuple(with_keys(self.folder, arguments, **keys))
        await self.start_validators(stake)
        # Everybody else waits while the sponsor plans, which takes minutes for a large classifier.
        await self.spawn(Node(SPONSOR, env=all_cores_for_torch()), NODE, "job", "create", *arguments, "--yes")
        await self.start_trainers(stake)
        await self.event(SPONSOR, "job_created")

    async def finish(self) -> Outcome:
        """Wait until the job is settled and the honest trainers have claimed, then read the outcome from the chain."""
        await self.event(SPONSOR, "job_settled")
        await self.exits(SPONSOR, *(node.name for node in self.trainers if node.honest))
        return await asyncio.to_thread(self._outcome)

    def peer(self, name: str) -> str:
        """Return the peer ID by which step records name a trainer, or "" for other participants."""
        return str((self[name].last("trainer_started") or {}).get("peer", ""))

    async def _start_chain(self, chain: str, *, eager: bool) -> str:
        """Start the chain, unless it is given by its URL, and return its URL."""
        if chain not in chains.PROGRAMS:
            return chain
        command = chains.command(chains.ChainSpec(chain, data=private_directory(self.folder / "chain"), eager=eager))
        await self.launch("chain", command.arguments, command.environment)
        await self.until(lambda: chains.probe_chain_id(command.rpc_url), "the chain's first response")
        return command.rpc_url

    def _deploy(self, chain: str, rpc_url: str, names: Sequence[str], parameters: Parameters) -> None:
        """Deploy the contracts, and create and fund a wallet for each name."""
        rpc = Rpc(rpc_url)
        path = self.folder / "deployment.json"
        deployer = Wallet.from_key(dev_accounts(chains.DEV_MNEMONIC, 1)[0].key)
        sender = Sender(rpc, deployer, self.folder / "deployer")
        if chain == "ganache":
            brownie.deploy(rpc_url, path, parameters, self.folder)
        else:
            deploy(rpc, sender, path, parameters)
        self.client = ChainClient(rpc, Deployment.load(path))
        self.client.deployment.check(rpc)
        self.addresses = {name: _create_wallet(self.folder / name) for name in names}
        fund(sender, self.client.deployment, dict.fromkeys(self.addresses.values(), FUNDS))

    def _outcome(self) -> Outcome:
        sources = facts.Sources(self.client, self.ipfs, {})
        sources.history.refresh()
        job = sources.job(Kind.TRAINING)
        steps = list(facts.step_records(sources, job).values())
        terms = self.client.training.terms(job)
        if len(steps) != terms.steps:
            raise facts.MissingDataError(f"job {job} ended with the records of {len(steps)} of {terms.steps} steps")
        samples: Counter[str] = Counter()
        for step in steps:
            samples.update(dict(zip(step.contributors, step.samples, strict=True)))
        accounts = {}
        for node in (*self.trainers, *self.validators):
            address = self.addresses[node.name]
            count = samples[self.peer(node.name)]
            slashed = sum(sources.slashed(role, address) for role in Role)
            accounts[node.name] = Earnings(count, count * terms.rate_per_sample, sources.paid(address), slashed)
        return Outcome(job, steps, accounts)


def _create_wallet(home: Path) -> str:
    """Create the directory `home` with a wallet named after it and its password file. Return the address."""
    home.mkdir()
    password = f"password of {home.name}"
    write_private(home / "password", password.encode())
    return WalletStore(home / "keystore", kdf=Kdf.LIGHT).new(home.name, password).address


def with_defaults(given: Sequence[str], *defaults: str) -> list[str]:
    """Return the arguments `given`, after those `defaults` of the form --NAME=VALUE that they do not set."""
    names = {argument.partition("=")[0] for argument in given}
    return [*(default for default in defaults if default.partition("=")[0] not in names), *given]


def with_keys(folder: Path, given: Sequence[str], **keys: object) -> list[str]:
    """Return arguments of `job create` with a new job file in `folder`, which has `keys` such as `audit_rate=1`.

    If the arguments `given` already name a file, the new one also has its keys, and those take precedence.
    """
    if not keys:
        return list(given)
    written, rest = split_job_file(given)
    with tempfile.NamedTemporaryFile("w", encoding="utf-8", dir=folder, suffix=".toml", delete=False) as file:
        tomlkit.dump({name.replace("_", "-"): value for name, value in keys.items()} | written, file)
    return [*rest, f"--file={file.name}"]


def split_job_file(given: Sequence[str]) -> tuple[dict[str, Any], list[str]]:
    """Return the keys of the job file that arguments of `job create` name, if any, and the other arguments."""
    parser = argparse.ArgumentParser(add_help=False, allow_abbrev=False)
    parser.add_argument("--file", type=Path)
    named, rest = parser.parse_known_args(given)
    return dict(tomlkit.parse(named.file.read_text(encoding="utf-8"))) if named.file else {}, rest
