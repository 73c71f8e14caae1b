"""What Hydra tells its user while it works. The terminal, `--json` and the Python API all show these events.

    for event in job.watch():
        match event:
            case events.Progress(steps=steps): ...
            case events.Notice(topic=events.Topic.MODEL_PINNED, details={"cid": cid}): ...

An event has a class of its own only if code reacts to its fields. Every other event is a `Notice`, whose `Topic` is its
name in JSON. A notice has a topic of its own only if programs wait for it, or if it is a command's result.

A field's suffix gives its unit: `_wei` is the token's smallest unit, and `_at` is a Unix time on the chain's clock.
"""

import json
import re
import time
from collections.abc import Callable, Iterable, Iterator, Mapping
from contextvars import ContextVar
from enum import StrEnum, auto
from typing import Any

import msgspec

from hydra_node.errors import printable

COUNT_SECONDS = 3.0


def _snake_case(class_name: str) -> str:
    return re.sub(r"(?<!^)(?=[A-Z])", "_", class_name).lower()


class _Subject(msgspec.Struct, frozen=True, kw_only=True, tag_field="event", tag=_snake_case):
    job: int | None = None
    round: int | None = None
    submission: int | None = None
    details: Mapping[str, Any] = {}


class Event(_Subject, frozen=True):
    """Something that Hydra reports to its user while it works, such as progress or a payment. Printing shows the
    message.

    Attributes:
        message: A sentence for people. It is empty if the event is too frequent to print, and may quote untrusted text.
        job: The number of the job or campaign that the event concerns, if any.
        round: The number of the voting round that the event concerns, if any.
        submission: The number of the submission that the event concerns, if any.
        details: Further values for scripts, such as a CID. In JSON, they appear beside the other fields.
    """

    message: str

    @property
    def kind(self) -> str:
        """The event's name in JSON, such as "job_created"."""
        return str(self.__struct_config__.tag)

    def fields(self) -> dict[str, Any]:
        """Return the event's fields and `details` as one dict. `job`, `round` and `submission` are left out if None."""
        values = msgspec.structs.asdict(self)
        details = values.pop("details")
        absent = {name for name in _Subject.__struct_fields__ if values.get(name) is None}
        return {name: each for name, each in values.items() if name not in absent} | dict(details)

    def to_json(self) -> str:
        """Return the event as one line of JSON, as `--json` prints it. Its key "event" has the event's `kind`."""
        return json.dumps({"event": self.kind, **msgspec.to_builtins(self.fields(), enc_hook=str)})

    def __str__(self) -> str:
        return printable(self.message)


Listener = Callable[[Event], object]
"""A callback that receives events. It may be called from any thread, and the work waits for it to return."""


class Topic(StrEnum):
    """The machine-readable subject of a `Notice` event. Comments in the source list the `details` that each one has."""

    NOTICE = auto()  # meant only for people
    # Anybody
    CHAIN_UNAVAILABLE = auto()
    DELAYED = auto()  # a failure is tried again until it has passed
    DISK_FULL = auto()
    IN_BACKGROUND = auto()  # a node has taken over the wallet's duties; details: pid
    INTERRUPTED = auto()  # the message says how to resume
    NOTHING_TO_CLAIM = auto()
    PENDING = auto()  # a result that may pay this wallet is not final yet; details: final_at
    REPLICATED = auto()  # validators hold the data, so its owner may go offline
    SERVING = auto()  # the wallet's node serves peers; details: address, data_dir
    UNSTAKING = auto()  # details: amount_wei, role, ready_at
    VOLUNTEER_STARTED = auto()  # details: pid, stake_wei
    # A sponsor
    CAMPAIGN_CREATED = auto()  # details: campaign, reward_wei, resumed
    CANCELED = auto()  # details: until_at, the latest time at which work can still be certified and paid
    JOB_CREATED = auto()  # details: reward_wei, and resumed, which is true if an equal request had opened the job
    JOB_SETTLED = auto()  # details: state, which is SETTLED or REFUNDED
    MODEL_PINNED = auto()  # the wallet's node has stored the trained parameters; details: cid
    WAITING_FOR_COMMITTEE = auto()  # validators have not accepted the new job or campaign yet
    KEEP_RUNNING = auto()  # the command must keep running until validators have accepted the job
    READS_PADDING = auto()  # the model's outputs depend on how far a text is padded
    UNSERVED = auto()  # too few validators or trainers for a job or campaign that is about to be opened
    TRANSCRIBED = auto()  # the drafts of a recording have been written; details: file
    # A contributor
    PROPOSED = auto()  # the scores can be appealed; details: until_at
    REVEAL_DUE = auto()  # the bond is lost unless the data is revealed in time; details: reveal_until_at
    SUBMISSION_COMMITTED = "committed"  # details: cid, items, fee_wei; `RESUMED` if it was committed before
    SUBMISSION_REVEALED = "revealed"  # validators can now fetch the data
    # A trainer
    AWAITING_COMMITTEE = auto()  # validators have not accepted the job yet
    AWAITING_SEAT = auto()  # the trainer waits for a seat, one of the job's places for trainers
    SEATED = auto()  # the trainer has got such a place
    MOVED_ON = auto()  # the trainer has switched to another job, which has a free place
    AWAITING_SETTLEMENT = auto()  # the work has ended, and validators have yet to confirm the pay
    BANNED = auto()
    BENCHMARK = auto()  # this machine's speed on a job's model
    LIAR_TRACED = auto()  # a gateway has found the browser that got it convicted
    EXPELLED = auto()  # validators have found a false step by this trainer
    FETCHING = auto()  # a job's model and data are being downloaded
    FETCHING_CHECKPOINT = auto()  # details: steps
    GATEWAY_RESULT = auto()  # details: browsers_wei, own_wei, delegated, checked, banned
    HANDOVER_FAILED = auto()  # validators have not certified the last steps, which are not paid until they do
    JOB_FAILED = auto()
    LAUNCH = auto()  # the committee has started or restarted the training; details: launch, steps
    LEFT = auto()
    PASSED_OVER = auto()  # the trainer has skipped a job that does not suit it
    PAUSED = auto()
    RESULT_ADVERSE = auto()  # a result that slashes or underpays this trainer can be appealed; details: until_at
    RESUMED = auto()
    SETTLEMENT_UNAVAILABLE = auto()
    TRAINED = auto()  # the last step is committed; details: digest
    TRAINER_STARTED = auto()  # details: peer
    WAITING = auto()
    WORK_OMITTED = auto()  # the swarm has left out so many of this trainer's samples that it pauses
    # Whoever verifies a job
    ACCUSED = auto()  # details: number, cid, bond_wei
    FALSE_STEP = auto()  # details: step, culprits, and the checkpoint that was last proved true
    INVALID_CERTIFICATE = auto()
    JUDGED = auto()  # details: number, outcome
    MAY_ACCUSE = auto()  # details: bond_wei, command
    REPLAY_PLANNED = auto()  # details: stretches, workers
    REPLAYING = "progress"
    VERIFIED = auto()  # details: stop, state, model
    VERIFYING = auto()  # details: source, which is "initial" or "saved"
    # Of `TokensMoved`
    APPEALED = auto()  # paid for a jury to repeat a round
    CLAIMED = auto()  # the reward for work or data has reached the wallet
    COLLECTED = auto()  # fees, refunds and bonds have reached the wallet
    GAS_SENT = auto()  # the amount is in the chain's native coin
    REFUNDED = auto()  # a job has ended, and what it did not spend has returned to its sponsor
    RELEASED = auto()  # stake that jobs or accusations had allocated is free again
    SENT = auto()
    STAKED = auto()
    WITHDRAWN = auto()  # unbonded stake has returned to the wallet
    # A dataset is on this machine; details: cid, items
    DATASET_BUILT = "dataset"  # the items that a campaign's review keeps, together with its reference
    DATASET_CREATED = "created"  # imported from local data
    DATASET_EXPORTED = "pulled"  # written to a file or folder


class Notice(Event, frozen=True):
    """An event that reports a change or a warning as a message. Its `topic` tells programs what it is about."""

    topic: StrEnum = Topic.NOTICE

    @property
    def kind(self) -> str:
        return self.topic.value


class TokensMoved(Notice, frozen=True):
    """An event that reports a payment: the wallet has sent, received, staked or freed `amount_wei`, as `topic` says."""

    topic: StrEnum
    amount_wei: int


class Note(Event, frozen=True):
    """An event with a remark that only people read, such as which columns were used. `--json` prints it to stderr."""


class Busy(Event, frozen=True):
    """An event that names the slow stage which an operation is in, for a progress indicator.

    The stage lasts until the next event that is neither a `Note` nor `Planning`. A count follows a colon, as in
    "testing the model: 120 of 900 rows". An empty message only ends the last stage.
    """


current_listener = ContextVar[Listener]("current_listener", default=lambda _event: None)
"""The callback that receives the running operation's events, so that code deep in a library can report progress."""


def report_stage(message: str) -> None:
    """Tell the user that a slow stage has begun, with a `Busy` event to the running operation's listener, if any."""
    current_listener.get()(Busy(message))


def with_progress[T](items: Iterable[T], total: int, stage: str, unit: str = "rows") -> Iterator[T]:
    """Yield the `items` of a long loop, and every few seconds report its progress as "STAGE: 120 of TOTAL UNIT"."""
    due_at = 0.0
    for done, item in enumerate(items):
        if time.monotonic() >= due_at:
            due_at = time.monotonic() + COUNT_SECONDS
            report_stage(f"{stage}: {done:,} of {total:,} {unit}")
        yield item


def print_event(event: Event) -> None:
    """Print an event's message, if it has one. Pass this as `on_event` to see what the command line would print."""
    if event.message:
        print(event, flush=True)  # noqa: T201  the caller asked for printing


# Tokens


class Locked(Event, frozen=True):
    """An event that reports tokens of this wallet which the contracts still hold, such as a stake.

    The message describes them. `until_at` is the latest chain time at which they become free, or None if that is
    unknown.
    """

    until_at: int | None


class Departure(Event, frozen=True):
    """The result of `Client.leave`: what is still `locked` in the contracts, and the wallet's balance `tokens_wei`.

    Once nothing is locked, the wallet has everything back.
    """

    locked: list[Locked]
    tokens_wei: int


# Sponsors


class Planning(Event, frozen=True, tag="note"):
    """An event that reports something which was inferred or changed while planning a job, such as truncated samples."""


class Plan(Event, frozen=True, kw_only=True):
    """The plan of a training job: what it would train, how long it would take and what it would cost.

    Printing it shows the main points, and `appendix` has the rest. Without a network or a reward, the prices and
    deadlines are None. For a local run, so are the estimates of time, traffic and disk for several trainers.

    Attributes:
        spec: The JSON document that defines the job.
        first_gradient: The digest of the first gradient, which is the same on every machine.
        gradient_check: The result of the comparison with PyTorch, with the `distance` between the gradients.
        samples_per_s: The training speed of one core of this machine, on which the estimated times rest.
        core_speed: On a hosted network, that core's multiply-adds per second, to compare with `Computer.speed`.
        card: The GB of the graphics cards for which the job is planned, or 0 if it is planned for CPUs.
        speedup: How many times as fast as that core one trainer is expected to be, which is 1 without a card.
        baseline: The best cheap model, if the task has one: its `method`, its `metric` and its cross-validated `score`.
        larger_models: For speech, the larger models by name, smallest first, with their time relative to this one's.
        variants: For speech, the usual ways to train on the data, with their `model`, `is_quick` and `relative_cost`.
        predicted: The names of the columns that the model learns to predict.
        is_estimate: Whether a dry run has looked only at a sample. The job then has another program, dataset and first
            gradient than `spec`, and a baseline that is fitted on more rows. For a default model, the `distance` of
            `gradient_check` is then None.
        defers_baseline: Whether `baseline` is None because a dry run leaves it to the job, as for many photos.
        appendix: Lines on everything else that the plan has decided or estimated, such as traffic and audits.
        rate_wei: The pay for each sample that validators certify.
        cost_wei: What the sponsor spends if the job completes, with all fees.
        stake_wei: What each trainer must stake.
        fee_wei: The validators' part of the reward.
        audit_overhead: What the validators will compute, as a share of what the trainers do.
        window_seconds: The voting window: the time that validators have to accept the job, and for each phase of a
            vote.
        lan_seconds: The estimated training time on a local network.
        slow_link_seconds: The estimated training time on the slowest links that the spec allows.
    """

    spec: dict[str, Any]
    first_gradient: str
    gradient_check: dict[str, Any]
    train_samples: int
    validation_samples: int
    micro_batch: int
    samples_per_s: float
    core_speed: float = 0.0
    card: float = 0.0
    speedup: float = 1.0
    baseline: dict[str, Any] | None = None
    larger_models: dict[str, float] = {}
    variants: list[dict[str, Any]] = []
    predicted: tuple[str, ...] = ()
    is_estimate: bool = False
    defers_baseline: bool = False
    appendix: str = ""
    rate_wei: int | None = None
    cost_wei: int | None = None
    stake_wei: int | None = None
    fee_wei: int | None = None
    audit_overhead: float | None = None
    window_seconds: int | None = None
    duration_seconds: int | None = None
    retention_days: int | None = None
    lan_seconds: int | None = None
    slow_link_seconds: int | None = None
    download_bytes: int | None = None
    upload_bytes: int | None = None
    disk_bytes: int | None = None


class Progress(Event, frozen=True):
    """An event that reports a new phase of a job, or a new number of training `steps` that validators have certified.

    `loss` is the mean training loss of the latest steps, if it is known.
    """

    steps: int
    loss: float | None = None


class ModelExported(Event, frozen=True, tag="model"):
    """An event that reports that a job's model has been written to disk.

    Attributes:
        cid: The model's CID.
        file: The path to which the model was written.
        metrics: The "step", "loss", "samples" and any "accuracy" on the held-out rows, under the keys "before" and
            "after" training. It is empty for another sponsor's job.
        step: The number of optimizer steps that led to the model.
        is_final: Whether the job's result is final. Until then, an audit may still find a false step.
        assessment: The fields of an `Assessment` as JSON values, if the model was compared with a baseline. If its
            `exports_baseline` is true, `file` holds the baseline, and the figures of the discarded model are under the
            key "trained" of `metrics`.
    """

    cid: str
    file: str
    metrics: dict[str, dict[str, float]]
    step: int
    is_final: bool
    assessment: dict[str, Any] | None = None


class Validated(Event, frozen=True):
    """An event that reports the validation `metrics` of the checkpoint after `step` optimizer steps.

    `is_best` says whether this is the best checkpoint so far.
    """

    step: int
    metrics: dict[str, float]
    is_best: bool


class Evaluated(Event, frozen=True):
    """An event that reports a model's results on a test set. `outcome` is an `Outcome` as JSON values."""

    outcome: dict[str, Any]


# Contributors


class Scored(Event, frozen=True):
    """The final result of a submission to a campaign: how many of its `items` were `accepted`, and the pay for them.

    If no item could be scored, `reason` says why.
    """

    accepted: int
    items: int
    amount_wei: int
    reason: str


# Trainers


class Joined(Event, frozen=True):
    """An event that reports that this trainer has joined a job of `steps` steps, which pays `rate_wei` per sample."""

    steps: int
    rate_wei: int


class Step(Event, frozen=True, kw_only=True):
    """An event that reports one training step which a job's trainers have completed together.

    Attributes:
        step: The number of the step, counted from 0.
        launch: The number of the run of the job's trainers, which grows each time that validators restart them.
        share: This trainer's part of the step's `samples`; `shares` has every peer's part.
        credited: This trainer's samples in all steps so far, which are paid once validators certify them.
        samples_per_s: The speed of all trainers together.
        compute: The seconds that this trainer spent on each part of the step.
        digest: The digest of the training state after the step.
    """

    step: int
    launch: int
    loss: float | None
    samples: int
    share: int
    shares: dict[str, int]
    credited: int
    seconds: float
    samples_per_s: float
    compute: dict[str, float] | None
    peers: int
    contributors: int
    digest: str


class Done(Event, frozen=True):
    """An event that reports the end of this trainer's work on a job, with its total steps, samples and claimed pay."""

    steps: int
    samples: int
    claimed_wei: int


class Deployed(Event, frozen=True):
    """The result of deploying Hydra's contracts: their addresses by name, and the `path` of the deployment file."""

    chain_id: int
    contracts: dict[str, str]
    path: str


class NetworkJoined(Event, frozen=True):
    """The result of joining a network: the name and `address` of the `wallet` in use, and its tokens and gas."""

    chain_id: int
    wallet: str
    address: str
    tokens_wei: int
    gas_wei: int


class AwaitingFunds(Event, frozen=True):
    """An event that asks the user to fund a wallet, before it can stake and train on a public chain.

    `address` must receive `missing_wei` in tokens and, if it `needs_gas`, some of the chain's native coin.
    """

    address: str
    missing_wei: int
    needs_gas: bool


class DashboardStarted(Event, frozen=True, tag="dashboard"):
    """An event that gives the `url` of a started dashboard. Whoever has this link can use it, so keep it secret."""

    url: str


class GatewayStarted(Event, frozen=True, tag="gateway"):
    """An event that reports a started gateway: the `url` of its page for browsers, and its node's multiaddr `peer`."""

    url: str
    port: int
    peer: str
