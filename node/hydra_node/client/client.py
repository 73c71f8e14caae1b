"""The entry point of the Python API.

Each method imports what it needs, so that reading a balance does not wait for the libraries that train a model.
"""

from __future__ import annotations

import logging
from collections.abc import Callable, Mapping, Sequence
from dataclasses import replace
from pathlib import Path
from typing import TYPE_CHECKING, Literal

from hydra_node.chain.amounts import Amount
from hydra_node.chain.enums import Kind
from hydra_node.chain.wallet.password import Password
from hydra_node.daemon import background
from hydra_node.events import Departure, Deployed, Listener, ModelExported, NetworkJoined, Plan
from hydra_node.session.config import Config
from hydra_node.session.node import WalletNode
from hydra_node.session.operation import Operation
from hydra_node.session.session import Session
from hydra_node.system import extras
from hydra_node.system.options import require_type

if TYPE_CHECKING:
    from hydra_node.campaigns.contributing.status import SubmissionStatus
    from hydra_node.campaigns.data_sources import Source
    from hydra_node.campaigns.request import CampaignRequest
    from hydra_node.client.campaigns import Campaign
    from hydra_node.client.collections import HostedCollection
    from hydra_node.client.datasets import Dataset
    from hydra_node.client.jobs import Job
    from hydra_node.client.storage import Storage
    from hydra_node.client.submissions import Submission
    from hydra_node.client.volunteer import Volunteer
    from hydra_node.compute.engine.workload import TrainingWorkload
    from hydra_node.datasets.columns import ChatMessage
    from hydra_node.datasets.readers import ReadOptions
    from hydra_node.devnet.network import Devnet
    from hydra_node.escrow.listing import JobListing
    from hydra_node.evaluation.answer_options import MetricChoice
    from hydra_node.evaluation.results import Outcome
    from hydra_node.funds.account import Balance, Transaction
    from hydra_node.jobs.request import JobRequest
    from hydra_node.machine.diagnostics import Finding
    from hydra_node.models.huggingface.generation import Answer
    from hydra_node.networks.computers import Computer

RoleName = Literal["trainer", "validator"]
Profile = Literal["public", "testnet", "devnet"]

# Without any handler, Python prints warnings to stderr. This is not in the package's `__init__`, because a `Swarm` and
# the devnet's processes have no events, and rely on that.
for _package in ("hydra_node", "hydra_validator"):
    logging.getLogger(_package).addHandler(logging.NullHandler())


class Client:
    """One wallet on one chain, as a sponsor, a contributor or a trainer. Clients share nothing with each other.

    Methods block, and also work in a notebook. Amounts are tokens, such as 100 or "0.5 USDC"; results whose names end
    in `_wei` are in the token's smallest unit. Every error that you can act on is a `HydraError`.

    Args:
        config: Where the wallet and the chain are. Default: `Config.load()`, as on the command line.
        password: The wallet's password. Default: from `config.password_file`, HYDRA_PASSWORD or a terminal's prompt.
            A hosted network needs none.
        on_event: Receives every event, possibly in another thread. `events.print_event` prints them. By default,
            nothing is printed.
        confirm: Receives a question before tokens are spent or data is published. Unless it returns True, the call
            ends with a `HydraError`. By default, nothing is asked.

    Attributes:
        session: What the client shares with its handles. It is not part of the stable API.
    """

    def __init__(
        self,
        config: Config | None = None,
        *,
        password: str | None = None,
        on_event: Listener = lambda _event: None,
        confirm: Callable[[str], bool] = lambda _question: True,
    ) -> None:
        require_type("config", config, Config | None)
        hidden = None if password is None else Password(password)
        self.session = Session(config or Config.load(), on_event, confirm, background, hidden)

    @property
    def config(self) -> Config:
        """The client's configuration."""
        return self.session.config

    @property
    def devnet(self) -> Devnet:
        """The local development network in `config.home`, which the client uses unless it is configured for another."""
        from hydra_node.devnet.network import Devnet

        return Devnet(self.session.devnet_folder)

    def diagnose(self) -> list[Finding]:
        """Check this machine's setup, as `hydra-node doctor` does, and return a finding for each check.

        The checks cover the disk, arithmetic, wallets, chain, clock, balances, port and peers. They need no password.
        """
        from hydra_node.machine.diagnostics import diagnose

        return diagnose(self.session)

    # The network

    def deploy(
        self, out: str | Path, *, profile: Profile | None = None, parameters: Mapping[str, str] | None = None
    ) -> Deployed:
        """Deploy the contracts to the chain at `config.rpc`. Nobody can change them afterwards.

        Args:
            out: The deployment file to write, which must not exist. Every participant needs a copy.
            profile: Delays of days, minutes or seconds. Default: "public", but "devnet" on a local chain.
            parameters: Overrides by name, in seconds, bytes or wei. "token" is the address of an ERC-20 to pay in.
        """
        from hydra_node.networks import joining

        return joining.deploy(self.session, Path(out), profile, parameters or {})

    def invite(self) -> str:
        """Return a link with which others can `join` this network on a public chain. The link does not hold your RPC
        URL.
        """
        from hydra_node.networks import joining

        return joining.invite(self.session)

    def join(self, link: str, *, rpc: str = "", name: str = "", replace: bool = False) -> NetworkJoined:
        """Join the network that an invitation link names: verify it, save its settings, and use them from now on.

        This creates a key or a wallet if one is needed.

        Args:
            link: A host's invitation, or what `invite` returned.
            rpc: Your own RPC URL, which a network on a public chain needs.
            name: What a host calls you. Default: your user name on this computer.
            replace: Whether to overwrite the settings of another network, instead of raising an error.
        """
        from hydra_node.daemon.onboarding import restart_if_host_moves
        from hydra_node.networks import joining

        with restart_if_host_moves(self.session):
            return joining.join(self.session, link, rpc, replace=replace, name=name)

    def computers(self) -> list[Computer]:
        """List the computers of a hosted network, and the browser tabs that people lend it for training.

        The list is empty on a network without a host, and for a member whom the host does not allow to sponsor.
        """
        from hydra_node.networks.computers import fetch_computers

        return fetch_computers(self.session.reader.rpc)

    def leave(self) -> Departure:
        """Leave the network: take no more work, claim all pay and refunds, and unbond and withdraw all stake.

        Unbonding takes time, so call this again until nothing is locked. Nothing is forfeited or deleted: a sponsor's
        jobs go on, a background node still reveals and serves submitted data, and a validator first finishes the jobs
        that it has accepted.

        Returns:
            What is still `locked`, and until when. If nothing is, the message says how to uninstall.

        Raises:
            HydraError: The wallet runs a gateway, or the chain cannot be reached. On a hosted network, whose host may
                be gone for good, all of the wallet's processes have then stopped; elsewhere, none has.
        """
        from hydra_node.daemon import offboarding

        return offboarding.leave(self.session.for_withdrawal())

    # The wallet's node

    @property
    def storage(self) -> Storage:
        """The datasets, models and other content that the wallet's node keeps on disk, to list or to remove."""
        from hydra_node.client.storage import Storage

        return Storage(self.session)

    # The wallet

    @property
    def address(self) -> str:
        """The wallet's address, which is different on each hosted network. Raises WalletNotFoundError."""
        return self.session.address

    def create_wallet(self, *, exist_ok: bool = False) -> str:
        """Create the configured wallet, encrypted with the client's password, and return its address.

        Such a wallet is for public chains and devnets. On a hosted network, `join` creates a key instead.

        Args:
            exist_ok: Whether to keep a wallet of that name, instead of raising an error.
        """
        session = self.session
        if not (exist_ok and session.has_wallet):
            session.wallets.check_free(session.wallet_name)  # before any prompt
            session.wallets.new(session.wallet_name, session.password(is_new=True))
        return session.wallet_file.address

    def balance(self) -> Balance:
        """Return the wallet's tokens, stakes and claimable rewards. This needs no password."""
        from hydra_node.funds import account

        return account.balance(self.session.for_withdrawal())

    def transfer(self, amount: Amount, to: str) -> None:
        """Send tokens or gas to an address, or to another wallet of the keystore by its name.

        Args:
            amount: Tokens, "all" of them, an amount of the native coin such as "0.01 ETH", or "all ETH".
            to: The recipient.

        Raises:
            InvalidOptionError: `to` is the zero address or a contract of the network, where the funds would be lost.
        """
        from hydra_node.funds import account

        account.transfer(self.session, amount, to)

    def stake(self, amount: Amount, role: RoleName = "trainer") -> None:
        """Deposit tokens as the wallet's stake, which trainers and validators need and can lose for dishonest work."""
        from hydra_node.funds import account

        account.stake(self.session, amount, account.parse_role(role))

    def unstake(self, amount: Amount, role: RoleName = "trainer") -> int:
        """Start to unbond an `amount` of the stake that no job holds, or "all" of it.

        Returns:
            The Unix time from which `withdraw` can move the tokens back to the wallet.
        """
        from hydra_node.funds import account

        return account.unstake(self.session.for_withdrawal(), amount, account.parse_role(role))

    def withdraw(self, role: RoleName = "trainer") -> int:
        """Move stake whose unbonding has ended back to the wallet, and return the amount in wei."""
        from hydra_node.funds import account

        return account.withdraw(self.session.for_withdrawal(), account.parse_role(role))

    def claim(self) -> int:
        """Collect the wallet's rewards, fees and refunds, and return their sum in wei. This also frees ended jobs'
        stake.
        """
        from hydra_node.funds import account

        return account.claim(self.session.for_withdrawal())

    def transactions(self) -> list[Transaction]:
        """List the transactions that the wallet has sent from this machine, oldest first. This needs no password."""
        from hydra_node.funds import account

        return account.transactions(self.session.for_withdrawal())

    def cancel_transaction(self, number: int) -> None:
        """Replace a pending transaction by one that does nothing. The original may still be mined first."""
        from hydra_node.funds import account

        account.cancel_transaction(self.session.for_withdrawal(), number)

    # Training jobs

    def plan_job(self, request: JobRequest, *, local: bool = False) -> Plan:
        """Prepare and check a training job without opening it, and return its estimated time and cost.

        Nothing is spent or published. This needs no wallet, and only the cost needs a network. With `local`, the plan
        is for `train_locally`. It may rest on a sample of the rows; see `Plan.is_estimate`.

        Raises:
            UnsupportedOperatorError: The model or the loss uses an unsupported operator, or branches on a value.
            UnsupportedModelError: The job's gradient would not be PyTorch's, as when the loss mixes samples.
            InvalidRequestError: The model, the data and the options do not fit together.
        """
        from hydra_node.jobs.create import dry_run
        from hydra_node.jobs.local import plan_locally

        if local:
            return plan_locally(self.session, request)
        return dry_run(self.session, request)

    def train_locally(self, request: JobRequest, out: str | Path) -> ModelExported:
        """Train a request on this machine, with no chain, wallet or password, and save the model as `Job.export` does.

        Nothing is published. The weights are those of a paid job with the same plan and one trainer. After an
        interruption, an equal request resumes. It raises like `plan_job`.

        Args:
            request: What to train. Its reward is not used.
            out: A folder to create, or a .safetensors file for the weights alone.

        Returns:
            The event of the export, with the `metrics` on the validation split.
        """
        from hydra_node.jobs.local import train_locally

        exported = train_locally(self.session, request, Path(out))
        self._evaluate_as_requested(Path(out), request)
        return exported

    def create_job(self, request: JobRequest, *, wait: bool = False, out: str | Path | None = None) -> Job:
        """Open a paid training job: plan it, publish its model and data, and put its reward in escrow.

        This returns once validators hold the inputs, so that you may go offline. A background node then measures the
        checkpoints, fetches the model and the refund, and exits. An equal request returns the same job, so after an
        interruption, which may leave funds in escrow, repeat the call. It raises the errors of `plan_job`.

        Args:
            request: What to train.
            wait: Whether to follow the job to its end in this process instead.
            out: Where to save the model, as `Job.export` does, as soon as training has ended. It implies `wait`.
        """
        self._require_permission_to_sponsor()
        from hydra_node.client.jobs import Job
        from hydra_node.jobs.create import create_job

        path = None if out is None else Path(out)
        number = create_job(self.session, request, wait=wait or path is not None, out=path)
        if wait or path is not None:
            self._evaluate_as_requested(number, request)
        return Job(self.session, number)

    def _evaluate_as_requested(self, model: int | Path, request: JobRequest) -> None:
        if request.test is None:
            return
        from hydra_node.evaluation.answer_options import AnswerOptions
        from hydra_node.jobs.evaluate import evaluate_models

        start = Path(str(request.model)).expanduser()
        base = start if any(start.glob("model*.safetensors")) else None
        test = request.test, request.group_by, request.test_columns
        evaluate_models(self.session, [model], *test, answering=AnswerOptions(), base=base)

    def job(self, number: int) -> Job:
        """Return a handle for the training job with this number, whoever created it. Raises NoSuchJobError."""
        from hydra_node.client.jobs import Job
        from hydra_node.escrow import listing
        from hydra_node.jobs.kept_models import kept_instead_of_job

        require_type("number", number, int)
        if kept_instead_of_job(self.session, number) is None:
            listing.require_job(self.session.reader, number, Kind.TRAINING)
        return Job(self.session, number)

    def evaluate(
        self,
        *models: Job | int | str | Path,
        test: Source | None = None,
        group_by: Sequence[str] = (),
        columns: ReadOptions | None = None,
        answers: str | Path | None = None,
        metric: MetricChoice = "auto",
        max_tokens: int | None = None,
    ) -> list[Outcome]:
        """Run models on the same test rows, on this machine, and return each one's results by class and group.

        A language model also answers the rows' prompts, and `Outcome.answers` has the scores of what it writes.
        The dashboard and later model cards show the latest results. This needs no password.

        Args:
            *models: Finished jobs, exports, folders of transformers models, or names on the Hugging Face Hub. Each
                further one is compared with the first by a paired test. A single job is compared with its baseline,
                and a single exported language model with its base model, if this machine has that.
            test: Labeled rows with the training data's columns. Default: the rows that the last job has held out.
            group_by: Columns of `test` by whose values the results are divided.
            columns: How to read `test`, if its columns have other names than in training.
            answers: A .csv or .jsonl file to create, with each answer of the language models.
            metric: How to score those answers: "chrf", "exact", "number" for their final numbers, or "none" to write
                no answers. By default, the references decide.
            max_tokens: The most tokens in an answer. Default: half as many again as the longest reference has.

        Raises:
            NoModelError: A job has no audited model, or none yet.
            InvalidDataError: The test set does not fit a job's training data.
        """
        from hydra_node.datasets.readers import ReadOptions
        from hydra_node.evaluation.answer_options import AnswerOptions
        from hydra_node.jobs.evaluate import evaluate_models
        from hydra_node.jobs.named_models import parse_model_name

        named = [parse_model_name(_without_handle(each)) for each in models]
        file = None if answers is None else Path(answers).expanduser()
        answering = AnswerOptions(answers=file, metric=metric, max_tokens=max_tokens)
        return evaluate_models(self.session, named, test, group_by, columns or ReadOptions(), answering=answering)

    def answer(
        self,
        model: Job | int | str | Path,
        chats: Sequence[str | Sequence[ChatMessage]],
        *,
        max_tokens: int = 256,
        temperature: float = 0.0,
        seed: int = 0,
    ) -> list[Answer]:
        """Let a language model answer many chats on this machine, in batches, on a GPU if `device` allows one.

        Args:
            model: A finished job, an export, the folder of a transformers model, or a name on the Hugging Face Hub.
            chats: For each answer, a user's text, or a list of messages with a "role" and a "content".
            max_tokens: The most tokens in an answer.
            temperature: 0 takes the most likely token each time. Above that, tokens are sampled.
            seed: Determines the samples.

        Returns:
            For each chat, the answer's `text`, its number of `tokens`, and whether it `is_complete` or was cut off.

        Raises:
            UnsupportedModelError: The model cannot be found or run, or is no language model.
        """
        from hydra_node.jobs.answering import answer_chats

        require_type("chats", chats, list | tuple)
        named = _without_handle(model)
        return answer_chats(self.session, named, chats, max_tokens=max_tokens, temperature=temperature, seed=seed)

    def transcribe(
        self,
        *files: str | Path,
        model: Job | int | str | Path,
        out: str | Path,
        format: str = "eaf",  # noqa: A002  as the command's option is called
        tiers: Sequence[str] = (),
        threads: int | None = None,
        ray: str = "",
    ) -> list[Path]:
        """Draft the transcripts of recordings of any length on this machine, and return the file of each.

        No file is overwritten, and after an interruption an equal call resumes. A model's folder needs no network.

        Args:
            *files: Recordings, videos, or folders of them. Of an .eaf file, a copy with its empty segments filled is
                written.
            model: A finished speech job, or its exported folder.
            out: The folder for the drafts.
            format: "eaf", "textgrid", "srt", "vtt", "csv" or "txt".
            tiers: The tiers of an .eaf file to fill. Default: those that are meant for its transcript.
            threads: The CPU threads that compute. Default: one for each core.
            ray: Address of a trusted Ray cluster that runs the model instead, such as "auto". It gets the sound.

        Raises:
            InvalidDataError: A recording cannot be read. The drafts of all others have been written.
            UnsupportedModelError: The model is no speech model.
        """
        from hydra_node.client.transcribing import request_for, transcribe

        request = request_for(files, out, format, tiers, threads)
        return transcribe(self.session, request, self.job(model) if isinstance(model, int) else model, ray)

    def jobs(self) -> list[JobListing]:
        """List the chain's training jobs, oldest first."""
        from hydra_node.escrow import listing

        return listing.list_jobs(self.session, Kind.TRAINING)

    @extras.explain_missing_imports()
    def train(
        self,
        job: int | None = None,
        *,
        stake: Amount = "",
        follow: bool = False,
        min_pay: Amount = "",
        workload: Callable[..., TrainingWorkload] | None = None,
        **limits: object,
    ) -> Operation[None]:
        """Start a trainer in the background, which joins a job, computes its share and claims its pay.

        The operation ends with the job. After a cancellation or a crash, another call resumes. The `Limits` that you
        leave out follow the settings, even while it runs. The priority of your process stays as it is.

        Args:
            job: The job's number. Default: an unfinished one of this wallet, or else the next that is open.
            stake: Top up the unallocated stake to this amount before joining. A job requires at least its `stake_wei`.
            follow: Whether to take job after job until canceled, with `stake` for all of them.
            min_pay: Skip jobs that pay less per hour. Default: 0.1 tokens.
            workload: A subclass of `TrainingWorkload` that replaces the computation. A wrong result costs the stake.
            **limits: Fields of `Limits` that `stake-and-train` has flags for, such as `threads=2` or `device="cpu"`.
        """
        from hydra_node.compute.exact import devices
        from hydra_node.daemon import training
        from hydra_node.trainer.options import TrainerOptions

        require_type("job", job, int | None)
        source = training.limit_source(self.config, **limits)
        devices.require_present(source.read().device)
        folder = WalletNode(self.session).folder / "training"
        options = TrainerOptions(folder, job, follow=follow)
        if workload is not None:
            options = replace(options, workload=workload)
        return training.start(self.session, options, source, stake, min_pay)

    @property
    def volunteer(self) -> Volunteer:
        """The controls of the background process that runs the wallet's node and can train in the computer's spare
        time.
        """
        from hydra_node.client.volunteer import Volunteer

        return Volunteer(self.session)

    # Data

    @extras.explain_missing_imports()
    def create_campaign(self, request: CampaignRequest, *, wait: bool = False) -> Campaign:
        """Open a campaign that pays for speech, or for data like your own examples, and put its reward in escrow.

        This returns once validators hold its files, so that contributors can submit and you may go offline. A
        background node then fetches the accepted data and the refund, and exits. An equal request returns the same
        campaign.

        Args:
            request: What to collect.
            wait: Whether to follow the campaign to its end in this process instead.
        """
        self._require_permission_to_sponsor()
        from hydra_node.client.campaigns import create_campaign

        return create_campaign(self.session, request, wait=wait)

    def campaign(self, number: int) -> Campaign:
        """Return a handle for the campaign with this number, whoever created it. Raises NoSuchJobError."""
        from hydra_node.client.campaigns import Campaign
        from hydra_node.escrow import listing

        if not self.has_collection(number):  # which may be older than the host's chain
            listing.require_job(self.session.reader, number, Kind.CAMPAIGN)
        return Campaign(self.session, number)

    def has_collection(self, number: int) -> bool:
        """Return whether this home hosts the network in use, and keeps a collection for the campaign `number`."""
        require_type("number", number, int)
        from hydra_node.networks.own_host import own_collections

        collections = own_collections(self.config.home, self.session.host_key)
        return bool(collections and collections.get(number))

    def collection(self, number: int) -> HostedCollection:
        """Return a handle for a collection of the network that this home hosts, by the number of any of its campaigns.

        Raises HydraError if there is none.
        """
        from hydra_node.client.collections import find_collection

        return find_collection(self.session, number)

    def collections(self) -> list[HostedCollection]:
        """Return a handle for each collection of the network that this home hosts, oldest first."""
        from hydra_node.client.collections import list_collections

        return list_collections(self.session)

    def campaigns(self) -> list[JobListing]:
        """List the chain's campaigns, oldest first."""
        from hydra_node.escrow import listing

        return listing.list_jobs(self.session, Kind.CAMPAIGN)

    def submission(self, number: int) -> Submission:
        """Return a handle for one of this wallet's submissions of data to a campaign. Raises NoSuchJobError."""
        from hydra_node.campaigns.contributing.status import own_submissions
        from hydra_node.chain.contracts.lifecycle import NoSuchJobError
        from hydra_node.client.submissions import Submission

        if not any(each.submission_id == number for each in own_submissions(self.session)):
            remedy = f"see: hydra-node data status --wallet {self.session.wallet_name}"
            raise NoSuchJobError(f"{self.address} does not own submission {number}", remedy=remedy)
        return Submission(self.session, number)

    def submissions(self) -> list[SubmissionStatus]:
        """List the state of all data that this wallet has submitted to campaigns. This needs no password."""
        from hydra_node.campaigns.contributing.status import statuses

        return statuses(self.session)

    @extras.explain_missing_imports()
    def create_dataset(
        self, source: Source, *, columns: ReadOptions | None = None, license_name: str = "none"
    ) -> Dataset:
        """Import a file, a folder, a DataFrame, a Hub dataset, a CID or a campaign's data as a dataset to train on.

        Peers can read the dataset while the wallet's node runs.
        """
        from hydra_node.campaigns import data_sources
        from hydra_node.client.datasets import Dataset
        from hydra_node.datasets.readers import ReadOptions
        from hydra_node.storage import datasets

        cid = datasets.create(
            self.session, data_sources.resolve(self.session, source), columns or ReadOptions(), license_name
        )
        return Dataset(self.session, cid)

    def dataset(self, cid: str) -> Dataset:
        """Return the dataset with this CID, without fetching it. "campaign:N" waits for that campaign's dataset."""
        from hydra_node.campaigns import data_sources
        from hydra_node.client.datasets import Dataset

        return Dataset(self.session, data_sources.look_up(self.session, cid))

    def _require_permission_to_sponsor(self) -> None:
        """Ask a host first, so that a member who may not sponsor is not even told to install the `sponsor` extra."""
        from hydra_node.networks import membership

        membership.require_permission_to_sponsor(self.session)


def _without_handle(model: Job | int | str | Path) -> int | str | Path:
    from hydra_node.client.jobs import Job

    require_type("a model", model, Job | int | str | Path)
    return model.number if isinstance(model, Job) else model
