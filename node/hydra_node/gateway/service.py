"""Assemble and run a gateway: its page, its relayer of submissions, and a trainer that shares work with browsers."""

import asyncio
import contextlib
import re
from collections.abc import AsyncIterator, Awaitable, Callable, Sequence
from dataclasses import dataclass, replace
from functools import partial
from pathlib import Path
from typing import Annotated

from aiohttp.web import AbstractRouteDef, RouteDef
from msgspec import Meta

from hydra_node.campaigns import rounds
from hydra_node.chain.amounts import ETHER, Amount
from hydra_node.chain.contracts.client import ChainClient
from hydra_node.chain.enums import Kind, Role
from hydra_node.chain.wallet.secrets import SecretStore
from hydra_node.client.client import Client
from hydra_node.daemon.training import limit_source, train_within
from hydra_node.errors import HydraError, InvalidOptionError
from hydra_node.escrow.listing import require_job
from hydra_node.events import GatewayStarted, Listener, Notice, Topic
from hydra_node.funds.account import confirm_stake
from hydra_node.gateway.compute.pool import ComputeOptions
from hydra_node.gateway.compute.routes import ComputeService
from hydra_node.gateway.compute.tabs import VolunteerTabs
from hydra_node.gateway.data.accounts import AccountApi
from hydra_node.gateway.data.budget import BudgetedRelayer, ResourceAmounts
from hydra_node.gateway.data.moves import PayMover
from hydra_node.gateway.data.relayer import records_folder
from hydra_node.gateway.data.routes import PublicDataApi
from hydra_node.gateway.pay import invitations
from hydra_node.gateway.pay.ledger import BrowserLedger, ledger_path
from hydra_node.gateway.pay.payouts import Payouts
from hydra_node.gateway.people.access import AccessApi, HostedPeople
from hydra_node.gateway.people.dictation import DictationApi
from hydra_node.gateway.people.given import GivenApi
from hydra_node.gateway.people.keeper import keep_collections
from hydra_node.gateway.people.listening import ListeningApi
from hydra_node.gateway.people.offers import Offers
from hydra_node.gateway.people.relayer import PeopleRelayer
from hydra_node.gateway.people.routes import PeopleDataApi
from hydra_node.gateway.people.writing import WritingApi
from hydra_node.gateway.server import Gateway, is_loopback, listen_url, load_certificate
from hydra_node.gateway.translation import Translation
from hydra_node.networks.computers import keep_host_informed
from hydra_node.p2p.address import parse_listen
from hydra_node.p2p.host import Host
from hydra_node.p2p.tasks import in_background, race
from hydra_node.session.node import WalletNode
from hydra_node.session.operation import Operation
from hydra_node.session.registry import Registration
from hydra_node.system.options import Flag, Options
from hydra_node.trainer.agent import BannedError
from hydra_node.trainer.options import TrainerOptions
from hydra_node.web.cache import DocumentCache

MIN_PAYOUT = "0.001"
"""The fewest tokens that the gateway transfers to a browser, or moves for one. Less is not worth the gas."""
PROBATION = 8
"""How many of each browser connection's first results a host's page recomputes, in addition to its random checks.

This exposes a faulty device early. The page takes part in a job as one trainer, which validators can expel for a single
false result, and a small group's job may have no other trainer.
"""
RESTART_SECONDS = 60.0  # after which a host's page trains again, if its trainer has failed
_WALLET_ENDPOINT = re.compile(r"https://\S+|http://(localhost|127\.0\.0\.1)(:\d+)?(/\S*)?")


@dataclass(frozen=True, kw_only=True)
class GatewayOptions(Options):
    """The settings of a gateway: where it serves its page, what it may spend on its visitors, and whether it trains."""

    web: str = "127.0.0.1:8480"
    """HOST:PORT of the page; 0.0.0.0:8480 for other devices."""
    public_url: str = ""
    """URL that browsers use, if the gateway has a DNS name or a proxy."""
    behind_proxy: bool = False
    """Trust a proxy's X-Forwarded-For header."""
    certificate: Path | None = None
    """PEM certificate chain, to serve HTTPS."""
    key: Path | None = None
    """PEM private key of the certificate."""
    public_rpc: str = ""
    """Public HTTPS endpoint of the chain, for visitors' wallets that do not know it."""
    translation: Path | None = None
    """JSON file with the page's words in another language."""
    relay_budget: Amount = "500"
    """Limit on a day's fees plus open bonds, in tokens."""
    gas_budget: Annotated[float, Meta(ge=0, le=1_000_000)] = 0.1
    """Limit on a day's gas, in ether."""
    disk_budget: Annotated[int, Meta(ge=0)] = 2048
    """Limit on the stored submissions, in MiB."""
    campaigns: Annotated[Sequence[int], Meta(ge=1), Flag("--campaign")] = ()
    """Pay only for these campaigns. Default: all."""
    stake: Amount = ""
    """Stake this much in total, and train jobs with the browsers' help."""
    job: Annotated[int | None, Meta(ge=1)] = None
    """Train only this job."""
    commission: Annotated[float, Meta(ge=0, le=100)] = 10.0
    """Percentage of the browsers' pay to keep."""
    check_rate: Annotated[float, Meta(ge=0, le=1)] = 0.05
    """Fraction of the browsers' results to recompute."""

    def _validate(self) -> None:
        if self.public_url and not self.public_url.startswith(("http://", "https://")):
            raise InvalidOptionError("invalid --public-url", expected="a URL such as https://hydra.example.org")
        if self.public_rpc and not _WALLET_ENDPOINT.fullmatch(self.public_rpc):
            raise InvalidOptionError(
                "invalid --public-rpc: wallets add a chain only by HTTPS, or on localhost",
                expected="a URL such as https://rpc.example.org",
            )
        if ":" not in self.web:
            raise InvalidOptionError("invalid --web", expected="HOST:PORT, such as 0.0.0.0:8480")
        if not (self.stake or self.job):
            for flag in self.changed_flags("commission", "check_rate"):
                raise InvalidOptionError(f"{flag} has no effect without --stake", remedy="remove it, or add --stake")


def run_gateway(
    client: Client,
    options: GatewayOptions,
    people: HostedPeople | None = None,
    more_routes: Sequence[AbstractRouteDef] = (),
) -> Operation[None]:
    """Start a gateway in the background: a web page through which browsers give data and compute, until it is canceled.

    The event `GatewayStarted` has the page's URL.

    Args:
        client: Its wallet pays the visitors' fees, bonds and gas, and provides the stake for training.
        options: The page's address and budgets.
        people: Given only by a hosted network, for its own page. The gateway then serves only these people, keeps to no
            budget, and lets them check one another's recordings. It trains only while one of them lends it a browser
            tab.
        more_routes: Further HTTP routes to serve at the same address.

    Raises:
        HydraError: An option is invalid, or the user declines to stake.
    """
    address, port = parse_listen(options.web)
    tls = load_certificate(options.certificate, options.key)
    session = client.session
    translation = Translation.load(options.translation) if options.translation else None
    if translation and (gaps := translation.describe_gaps()):
        session.note(gaps)
    node = WalletNode(session)
    limits = limit_source(session.config)
    chain = session.connect(signing=True, daemon=True)
    _check_numbers(chain, options)
    tokens = chain.currency.parse(str(options.relay_budget))
    budget = ResourceAmounts(tokens, round(options.gas_budget * ETHER.unit), options.disk_budget * 2**20)
    stake = confirm_stake(session, chain, Role.TRAINER, options.stake)
    trains = bool(stake or options.job)
    terms = ComputeOptions(round(100 * options.commission), options.check_rate, PROBATION if people else 0)
    ledger_file = ledger_path(chain, node.folder)

    async def work(host: Host, compute: ComputeService, payouts: Payouts, me: Registration, report: Listener) -> None:
        trainer = TrainerOptions(
            node.folder / "training", options.job, stake, follow=not options.job, remote=compute, owed=payouts.owed
        )
        if compute.tabs:  # people lend their tabs whatever a job pays, as long as it advances
            trainer = replace(trainer, pause_reason=compute.tabs.pause_reason, min_pay=1)
            report = compute.tabs.observing(report)
        train = partial(train_within, limits, host, chain, trainer, session=session, me=me, report=report)
        if options.job:
            await _train_one_job(train, options.job, report)
        while trains and not options.job:
            await _train_until_it_ends(train, payouts, compute.tabs, report)
        # Visitors still give data, and wait for their pay. Returning would end the race below, and with it the page.
        await asyncio.Event().wait()

    async def run(report: Listener) -> None:
        with BrowserLedger.opened(
            ledger_file, chain.currency.at_least(MIN_PAYOUT), needs_invitations=people is None
        ) as ledger:
            await serve(ledger, report)

    async def serve(ledger: BrowserLedger, report: Listener) -> None:
        async with (
            node.exclusive(chain, is_protected=True) as (host, me),
            contextlib.AsyncExitStack() as stack,
        ):
            payouts = Payouts(chain, host, ledger, report)
            tabs = VolunteerTabs(people.book, ledger) if people else None
            compute = ComputeService(chain, ledger, terms, payouts.keep_inputs, trains=trains, tabs=tabs)
            routes = [*compute.routes(), *more_routes]
            if people is None or tabs is None:
                budgeted = BudgetedRelayer(host, chain, budget, options.campaigns, payouts.owed)
                routes += await stack.enter_async_context(_serving_visitors(host, budgeted, ledger, options.public_rpc))
            else:
                routes += await stack.enter_async_context(_serving_people(host, chain, people))
                await stack.enter_async_context(in_background(keep_host_informed(session.endpoint(), tabs.describe)))
            server = Gateway(
                routes,
                public_url=options.public_url,
                behind_proxy=options.behind_proxy,
                access=AccessApi(people) if people else None,
                translation=translation,
            )
            async with server.running(address, port, tls) as chosen:
                url = options.public_url or listen_url(address, chosen, secure=tls is not None)
                with ledger.transaction() as db:
                    invitations.remember_page(db, url)
                report(GatewayStarted(_describe_start(url, chosen, trains=trains), url, chosen, str(host.address)))
                await race(work(host, compute, payouts, me, report), payouts.run())

    return session.start(run, daemon=chain)


@contextlib.asynccontextmanager
async def _serving_visitors(
    host: Host, relayer: BudgetedRelayer, ledger: BrowserLedger, public_rpc: str
) -> AsyncIterator[list[RouteDef]]:
    """Run the parts of a public gateway that take its visitors' uploads and move their pay, and yield their routes."""

    def paid_for_computing(account: str) -> int:
        return ledger.statement(account.lower()).account.paid

    async with relayer.running():
        attempts = SecretStore(records_folder(host, relayer.client, "moves"))
        mover = await asyncio.to_thread(PayMover, relayer, attempts, ledger.min_payout, paid_for_computing)
        with contextlib.closing(DocumentCache(host.ipfs)) as documents:
            yield [*PublicDataApi(relayer, public_rpc).routes(), *AccountApi(relayer, mover, documents).routes()]


@contextlib.asynccontextmanager
async def _serving_people(host: Host, chain: ChainClient, people: HostedPeople) -> AsyncIterator[list[RouteDef]]:
    """Run the parts of a host's page that take its people's uploads, votes and texts, and yield their routes."""
    index_of = partial(rounds.current_index, chain.history)
    listening = ListeningApi(chain.history, people.collections, people.book)
    given = GivenApi(people.collections, index_of, people.book)
    offers = Offers(people.book, index_of)
    writing = WritingApi(people.collections, index_of, people.book)
    dictation = DictationApi(people.book, people.shared_model)
    async with (
        PeopleRelayer(host, chain, people, offers).running() as relayer,
        in_background(keep_collections(host, chain, people.collections, people.book), dictation.run()),
    ):
        data = PeopleDataApi(relayer, offers, people, host.directory)
        yield [route for api in (data, listening, given, writing, dictation) for route in api.routes()]


async def _train_one_job(train: Callable[[], Awaitable[None]], job: int, report: Listener) -> None:
    """Run the trainer of a gateway that was started with --job. The page outlasts the job, however that ends."""
    try:
        await train()
    except HydraError as error:
        report(Notice(f"job {job}: {error}", Topic.JOB_FAILED, job=job))
    report(Notice(f"the gateway no longer trains job {job}; it goes on collecting data and paying its visitors"))


async def _train_until_it_ends(
    train: Callable[[], Awaitable[None]], payouts: Payouts, tabs: VolunteerTabs | None, report: Listener
) -> None:
    """Run a gateway's trainer. If it fails in a way that the gateway survives, return once it may be started again."""
    try:
        await train()
    except BannedError as error:
        # Visitors still need their pay and their reveals, so only the training stops.
        text = f"{error.what}. Unless a browser was the cause, check this machine and restart the gateway"
        report(Notice(text, Topic.BANNED))
        await payouts.until_liar_is_traced()
    except Exception as error:
        if tabs is None:
            raise
        # People may be recording on a host's page, which matters more than its training.
        report(Notice(f"the trainer has failed, and starts again in a minute: {error!r}", Topic.JOB_FAILED))
        await asyncio.sleep(RESTART_SECONDS)


def _check_numbers(chain: ChainClient, options: GatewayOptions) -> None:
    """Raise NoSuchJobError if --job names no training job, or if --campaign names one."""
    if options.job:
        require_job(chain, options.job, Kind.TRAINING)
    for number in options.campaigns:
        if number <= chain.escrow.job_count():  # a higher number may belong to a campaign that opens later
            require_job(chain, number, Kind.CAMPAIGN)


def _describe_start(url: str, port: int, *, trains: bool) -> str:
    text = f"press Ctrl-C to stop; the gateway is at {url}"
    if is_loopback(url):
        text += f"\nonly this computer can open it; for phones, pass --web 0.0.0.0:{port}"
    if trains:
        return text + "\nonly invited devices compute; to invite one that you trust: hydra-node device invite"
    return text + "\nit only collects data; to train with browsers too, pass --stake"
