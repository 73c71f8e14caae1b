"""The checks of `hydra-node doctor`: whether this machine, its wallet and its connections can take part in a network.

Start at `diagnose`. Most of the checks return a line that says what they saw, and raise a HydraError with a remedy
if something is wrong. `run_check` turns either outcome into a `Finding`.
"""

import asyncio
import contextlib
import os
import shutil
import time
from collections.abc import Callable
from dataclasses import dataclass
from functools import partial
from pathlib import Path

from hydra_node.chain.amounts import format_coin
from hydra_node.chain.contracts import beacon, releases
from hydra_node.chain.contracts.client import ChainClient
from hydra_node.chain.deployment import Deployment
from hydra_node.chain.enums import Role
from hydra_node.chain.rpc.clock import chain_time
from hydra_node.chain.tx.fees import current_price, market_fees
from hydra_node.chain.tx.transactions import FeeCapError, funding_remedy
from hydra_node.chain.wallet.keystore import WalletStore
from hydra_node.compute.exact import devices, graph, self_test
from hydra_node.compute.exact.gpu import cards
from hydra_node.errors import HydraError
from hydra_node.ipfs.kubo.client import IpfsClient
from hydra_node.machine import graphics_cards
from hydra_node.machine.card_load import CardMeter, CardUser
from hydra_node.p2p.address import PeerAddress, is_loopback, is_public, parse_listen
from hydra_node.p2p.admission import Membership
from hydra_node.p2p.dht.records import CLOCK_SKEW
from hydra_node.p2p.errors import PeerError, PeerUnreachableError
from hydra_node.p2p.host import default_listen_address
from hydra_node.p2p.identity import Identity
from hydra_node.p2p.node.peer import PeerNode, PeerOptions
from hydra_node.p2p.transport.probe import probe
from hydra_node.protocol.jobs import peer_discovery
from hydra_node.session.config import InvalidConfigError, LimitSource
from hydra_node.session.limits import Limits
from hydra_node.session.session import Session
from hydra_node.system import allocator, extras, terminal
from hydra_node.system.sandbox import confinement
from hydra_node.system.sandbox.confinement import DeviceAccess
from hydra_node.system.sandbox.device_names import AUTO
from hydra_node.system.sandbox.process import CallLimits, SandboxFailedError, call_once

MIN_FREE_BYTES = 2 * 10**9
DETOUR_SECONDS = 6.0  # to search the local network for a host that has moved, and to connect to it
MAX_CLOCK_SKEW = 120
CHECK_SECONDS = 10.0
MIN_GAS = 1_000_000
"""The gas of about ten ordinary transactions, or one large one. A wallet should be able to pay for this much."""
_SANDBOX_LIMITS = CallLimits(seconds=1800, memory=4 * 10**9)


@dataclass(frozen=True, slots=True)
class Finding:
    """The result of one check of `hydra-node doctor`, which looks for problems in a machine's setup.

    Attributes:
        check: What was checked, such as "disk" or "reachable".
        found: What the check saw.
        problem: What is wrong and how to fix it. It is empty if the check passed.
    """

    check: str
    found: str
    problem: str = ""


def diagnose(session: Session) -> list[Finding]:
    """Check this machine's disk, arithmetic, sandbox, GPUs, keys, chain connection and peers, and return the findings.

    A failed check becomes a finding instead of an exception, so that one problem does not hide the next.
    """
    config = session.config
    findings = [
        run_check("disk", lambda: check_disk(config.data_dir or config.home)),
        run_check("arithmetic", check_arithmetic),
        run_check("sandbox", check_sandbox),
        *_check_devices_of(session),
        run_check("keys", lambda: check_keys(session.keystore) if session.needs_password else _check_key(session)),
    ]
    peers = session.bootstrap()
    try:
        client = session.connect(signing=False)  # not the shared connection, which must stay patient
        client.rpc.outages.patience = CHECK_SECONDS
    except HydraError as error:
        findings.append(Finding("chain", "", str(error)))
    else:
        findings += check_chain(client, session)
        with contextlib.suppress(HydraError):  # the checks of the chain have reported it
            peers = peers or [str(address) for address in peer_discovery.announced_peers(client)]
    if config.ipfs_api:
        findings.append(run_check("kubo", partial(check_kubo, config.ipfs_api)))
    return findings + session.run(lambda _report: check_network(config.listen, peers, session.membership()))


def run_check(check: str, probe: Callable[[], str]) -> Finding:
    """Call `probe`, and return a finding named `check` with the text that it returns or the error that it raises."""
    try:
        return Finding(check, probe())
    except (HydraError, OSError) as error:
        return Finding(check, "", str(error))


def check_disk(folder: Path) -> str:
    """Check that the data directory is writable and has enough free space."""
    existing = next(path for path in (folder, *folder.absolute().parents) if path.exists())
    if not existing.is_dir() or not os.access(existing, os.W_OK):
        raise HydraError(f"{existing} is not a directory that you can write to", remedy="change --data-dir")
    free = shutil.disk_usage(existing).free
    if free < MIN_FREE_BYTES:
        raise HydraError(f"only {free / 1e9:.1f} GB free at {existing}", expected=f"{MIN_FREE_BYTES / 1e9:.0f} GB")
    return f"{free / 1e9:.0f} GB free at {existing}"


def check_arithmetic() -> str:
    """Check that this CPU computes the expected bits in the self-test of Hydra's exact arithmetic, and state its speed.

    A trainer whose CPU gave other bits would be taken for a cheat, and lose its stake.
    """
    self_test.check("cpu")
    speed = graphics_cards.format_speed(devices.speed("cpu"))
    return f"the CPU passes the self-test of version {graph.VERSION}; {speed} per thread"


def check_sandbox() -> str:
    """Check that the child process in which jobs run can start, and say how well it is isolated from this machine.

    Missing isolation is only a warning, because jobs run without it too.
    """
    try:
        call_once(partial(allocator.release_freed_memory), _SANDBOX_LIMITS)  # any call will do
    except SandboxFailedError as error:
        raise HydraError(f"this machine cannot run a sandbox: {error.what}", remedy=error.remedy) from error
    if shortfall := confinement.confinement_warning():
        return f"warning: {shortfall}"
    return "Landlock and seccomp keep jobs from your files, your processes and the network"


def check_devices(limits: Limits | None = None) -> list[Finding]:
    """Return a finding for each GPU: its test's result, its speed, and why it is not used if it is not.

    No finding counts as a problem, since the CPU can do all work. `limits` has the settings `device` and `busy_limit`,
    and defaults to a volunteer's.
    """
    limits = limits or Limits.for_volunteer()
    if not extras.installed(extras.Extra.GPU):
        advice = f"not checked; to use a GPU, {extras.how_to_install(extras.Extra.GPU)}"
        return [Finding("gpu", graphics_cards.untested_line(limits.device) or advice)]
    listed = cards.all_cards()
    cuda_models = {card.model for card in listed if card.name.startswith("cuda:")}
    findings = []
    if not cuda_models:  # if NVIDIA's driver is installed, this says what is wrong with it
        findings += [Finding(each.name, each.describe()) for each in graphics_cards.survey_blocking(AUTO)]
    for card in listed:
        is_duplicate = card.name.startswith("opencl:") and card.model in cuda_models
        if not is_duplicate or not graphics_cards.exclusion(card.name, limits.device):
            findings.append(Finding(card.name, _check_card(card, limits)))
    return findings or [Finding("gpu", "none was found; to use one, install its vendor's driver")]


def _check_card(card: cards.Card, limits: Limits) -> str:
    load = CardMeter(card.uuid).measure() if card.uuid else None  # before the tests use the card
    if fault := devices.fault_of(card.name):  # in this process first, to tell its faults from the sandbox's
        return graphics_cards.CardReport(card.name, card.description, fault).describe()
    (report,) = graphics_cards.survey_blocking(card.name)
    objection = graphics_cards.exclusion(card.name, limits.device)
    if objection and not card.is_gpu:
        objection = "this driver computes on the CPU"
    if not objection and load and load.share(is_hydra_on_it=False) > limits.busy_limit:
        objection = graphics_cards.busy_reason(limits.busy_limit)
    remarks = [report.describe(objection)]
    if not report.fault:
        if card.is_gpu and (load is None or any(user is CardUser.UNKNOWN for user, _ in load.uses)):
            remarks.append("its driver does not tell which programs use it, so pause a volunteer before a game")
        remarks.append(confinement.confinement_warning(DeviceAccess.of(card.name)))
    return "; ".join(filter(None, remarks))


def _check_devices_of(session: Session) -> list[Finding]:
    try:
        limits = LimitSource(session.config.home, defaults=Limits.for_volunteer()).read()
    except InvalidConfigError as error:
        return [Finding("limits", "", str(error))]
    return check_devices(limits)


def check_kubo(api: str) -> str:
    """Check that the external IPFS daemon (Kubo) at the address `api` responds, and state its version."""
    with IpfsClient(api, timeout=10) as kubo:
        return f"version {kubo.version()} at {api}"


def check_keys(folder: Path) -> str:
    """Check that a wallet exists and that all keystore files are valid and private."""
    store = WalletStore(folder)
    names = [entry.name for entry in store.list()]
    damaged = store.list_corrupt()
    if damaged:
        raise HydraError(f"{damaged[0]} is not a valid keystore", remedy="restore it from a backup, or move it")
    if not names:
        raise HydraError(f"no wallet in {folder}", remedy="run: hydra-node wallet new me")
    exposed = [entry.path for entry in store.list() if os.name == "posix" and entry.path.stat().st_mode & 0o077]
    if exposed:
        raise HydraError(
            f"{exposed[0]} is accessible to other users", remedy=f"run: chmod 600 {terminal.quote(exposed[0])}"
        )
    return f"wallets: {', '.join(names)}"


def _check_key(session: Session) -> str:
    """Check that the key for a hosted network exists, and is valid and private."""
    session.unlock()
    return f"your key for this network is {session.key_file}"


def check_chain(client: ChainClient, session: Session) -> list[Finding]:
    """Check the wallet's use of the chain, and return one finding for each check.

    The checks cover the contracts' release, the network's source of random numbers, this machine's clock, the user's
    limit on fees, and the wallet's balances.
    """
    return [
        run_check("chain", partial(check_contracts, client.deployment)),
        run_check("seeds", partial(beacon.check_relays, client)),
        run_check("clock", lambda: _compare_clocks(client)),
        run_check("fees", lambda: check_fees(client, session.max_fee)),
        run_check("balance", lambda: check_balance(client, session.wallet_name, session.address)),
    ]


def check_contracts(deployment: Deployment) -> str:
    """Check that a network's contracts belong to this release of Hydra. Calls to others would just revert."""
    if not releases.is_of_this_release(deployment):
        raise deployment.mismatch()
    return f"connected to chain {deployment.chain_id} with {len(deployment.addresses)} contracts"


def check_fees(client: ChainClient, max_fee: int) -> str:
    """Check that the user's limit on fees, `max_fee` wei, admits a large transaction at today's gas price."""
    cost = MIN_GAS * current_price(market_fees(client.rpc))
    if cost > max_fee:
        raise FeeCapError("a large transaction", cost, max_fee)
    return f"a large transaction costs {format_coin(cost, 'up')}, and the cap is {format_coin(max_fee)}"


def check_balance(client: ChainClient, wallet: str, address: str) -> str:
    """Check that the wallet can pay for gas and has tokens. A volunteer may have staked all of them."""
    tokens = client.token.balance_of(address)
    staked = sum(client.stakes.stake_of(role, address) for role in Role)
    coin = client.rpc.balance_of(address)
    enough = MIN_GAS * market_fees(client.rpc).limit
    found = f"{wallet} has {client.currency.format(tokens)}, and {format_coin(coin)} for gas"
    if staked:
        found += f", besides a stake of {client.currency.format(staked)}"
    if tokens + staked == 0 or coin < enough:
        lacking = "ether" if coin < enough else client.currency.symbol
        raise HydraError(
            found,
            expected=f"some {client.currency.symbol}, and at least {format_coin(enough, 'up')} for gas",
            remedy=funding_remedy(client.deployment.chain_id, address, lacking),
        )
    return found


def _compare_clocks(client: ChainClient) -> str:
    if client.rpc.host_key is not None:  # the check of the peers compares this machine's clock with the host's
        return "the chain's clock stops while its host is down"
    return check_clock(time.time() - chain_time(client.rpc))


def check_clock(behind: float) -> str:
    """Raise HydraError if the local clock and the latest block's timestamp are more than two minutes apart.

    Peers reject records whose timestamps are far off. `behind` is the local time minus the block's time, in seconds.
    """
    if abs(behind) > MAX_CLOCK_SKEW:
        raise HydraError(
            f"the latest block is {abs(behind):.0f} s {'old' if behind > 0 else 'ahead of the local clock'}",
            expected=f"at most {MAX_CLOCK_SKEW} s",
            remedy="synchronize the system clock, or check that the chain is producing blocks",
        )
    return f"within {abs(behind):.0f} s of the latest block"


async def check_network(listen: str, bootstrap: list[str], membership: Membership | None = None) -> list[Finding]:
    """Start a temporary peer, and check that its port is free, and that it and others reach each other.

    Args:
        listen: The "HOST:PORT" to listen on, or "" for the default.
        bootstrap: The addresses of the peers to contact first.
        membership: The credentials with which the peer is admitted to a hosted network.
    """
    try:
        start = [PeerAddress.parse(text) for text in bootstrap]
        host, port = parse_listen(listen or default_listen_address(address.host for address in start))
        options = PeerOptions(client_mode=True, membership=membership)
        async with PeerNode.start(Identity.generate(), host, port, start, options=options) as node:
            assert node.address is not None
            port_found = Finding("port", f"{node.address.host} port {node.address.port} is available")
            return [port_found, *await _check_peers(node, start)]
    except HydraError as error:
        return [Finding("port", "", str(error))]


async def _check_peers(node: PeerNode, start: list[PeerAddress]) -> list[Finding]:
    """Check that the bootstrap peers respond and can dial this node back."""
    if not start:
        return [Finding("peers", "no bootstrap peers configured or announced on chain: this node would be the first")]
    answers = await asyncio.gather(*map(_visit, start))
    usable = [answer for answer in answers if isinstance(answer, PeerAddress)]
    failures = [str(answer) for answer in answers if isinstance(answer, PeerError)]
    found = f"{len(usable)} of {len(start)} responded"
    if not usable:
        await node.transport.wait_connected(start[0].peer_id, DETOUR_SECONDS if node.admission else 0)
        if node.admission and node.peers and all(isinstance(each, PeerUnreachableError) for each in answers):
            return [Finding("peers", "the host answers through its proxy, or at a new address")]
        return [Finding("peers", found, "; ".join(failures))]
    peers = Finding("peers", "; ".join([found, *failures]))
    if is_loopback(node.host):
        return [peers, Finding("reachable", "from this machine only; see --listen")]
    reachable = await _check_reachable(node, usable)
    if node.admission is not None:  # a hosted network uses no UDP
        return [peers, reachable]
    return [peers, await _check_udp(node, usable), reachable]


async def _visit(entry: PeerAddress) -> PeerAddress | PeerError:
    try:
        return await check_bootstrap_peer(entry)
    except PeerError as error:
        return error


async def _check_udp(node: PeerNode, peers: list[PeerAddress]) -> Finding:
    """Check that the peers that respond over TCP also do over UDP."""
    await node.dht.wait_first_attempt()
    if any(is_public(address.host) for address in peers) and not node.dht.hears_udp:
        return Finding("udp", "UDP is blocked, so this node finds peers over TCP, which is slower")
    if not node.dht.contacts:
        return Finding("udp", "", f"UDP is blocked on the way to {peers[0].endpoint}; allow it in both firewalls")
    return Finding("udp", "peers respond over UDP")


async def _check_reachable(node: PeerNode, peers: list[PeerAddress]) -> Finding:
    """Try what a running node tries: its own port, a port on the router, and then the relays."""
    assert node.address is not None
    reachability = node.reachability
    await reachability.observe(peers)
    if await reachability.map_port():
        await reachability.observe(peers)
    if reachability.confirmed:
        return Finding("reachable", reachability.describe())

    obstacle = reachability.obstacle()
    remedy = f"forward port {node.address.port} (TCP and UDP) in each router and firewall, and keep it with --listen"
    try:
        relay = await _working_relay(node)
    except (PeerError, OSError) as error:
        problem = f"{obstacle}, and {error}; {remedy}, or add a peer that relays with --bootstrap"
        return Finding("reachable", "not at all", problem)
    return Finding("reachable", f"by hole punching, or else through the relay {relay}; {obstacle}")


async def _working_relay(node: PeerNode) -> PeerAddress:
    """Return a relay through which a second node can connect to an undialable one. Raises PeerError."""
    relays = [report.at for report in node.reachability.reports if report.result.relays]
    failure = "no peer offers to relay"
    membership = node.admission.membership if node.admission else None
    options = PeerOptions(client_mode=True, membership=membership)
    async with PeerNode.start(Identity.generate(), bootstrap=relays if membership else (), options=options) as caller:
        for relay in relays:
            try:
                await caller.connect(relay.circuit_to(node.peer_id))
            except PeerError as error:
                failure = error.what
            else:
                return relay
    raise PeerError(failure)


async def check_bootstrap_peer(entry: PeerAddress) -> PeerAddress:
    """Test that a node could join the network through a bootstrap peer, and return the address at which that answered.

    Raises:
        PeerError: The name is unknown, the port is closed or silent, another peer answers, or the clocks disagree.
    """
    failures = []
    for address in await entry.resolve():
        try:
            offset = (await probe(address.endpoint, address.relay or address.peer_id)).clock_offset
        except PeerError as error:
            failures.append(error.what)
            continue
        if abs(offset) > CLOCK_SKEW:  # each would take the other's DHT records for expired or invalid
            direction = "behind" if offset > 0 else "ahead of"
            raise PeerError(
                f"this machine's clock is {abs(offset) / 60:.0f} minutes {direction} that of {entry.endpoint}",
                remedy="correct the date, time and time zone",
            )
        return address
    raise PeerUnreachableError("; ".join(failures))
