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
from typing import Any, TypeVar

import msgspec

from hydra_node.errors import printable

T = TypeVar("T")
COUNT_SECONDS = 3.0


def _snake_case(class_name: str) -> str:
    return re.sub(r"(?<!^)(?=[A-Z])", "_", class_name).lower()


class _Subject(msgspec.Struct, frozen=True, kw_only=True, tag_field="event", tag=_snake_case):
    job: int | None = None
    round: int | None = None
    submission: int | None = None
    details: Mapping[str, Any] = {}


class Event(_Subject, frozen=True):
    """Something that has happened. `print(event)` shows its message.

    Attributes:
        message: A sentence for people. It is empty if the event is too frequent to print, and may quote strangers.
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
        """Return the fields and the `details` by name, without the subjects that the event does not have."""
        values = msgspec.structs.asdict(self)
        details = values.pop("details")
        absent = {name for name in _Subject.__struct_fields__ if values.get(name) is None}
        return {name: each for name, each in values.items() if name not in absent} | dict(details)

    def to_json(self) -> str:
        """Return the line that `--json` prints."""
        return json.dumps({"event": self.kind, **msgspec.to_builtins(self.fields(), enc_hook=str)})

    def __str__(self) -> str:
        return printable(self.message)


Listener = Callable[[Event], object]
"""Receives events. It may be called from any thread, and the work waits for it."""


class Topic(StrEnum):
    """What a `Notice` is about. The comments in the source name the keys of each topic's `details`."""

    NOTICE = auto()  # meant only for people
    # Anybody
    CHAIN_UNAVAILABLE = auto()
    DELAYED = auto()  # a failure is tried again until it has passed
    DISK_FULL = auto()
    IN_BACKGROUND = auto()  # a node has taken over the wallet's duties; details: pid
    INTERRUPTED = auto()
    NOTHING_TO_CLAIM = auto()
    PENDING = auto()  # a result that may pay this wallet is not final yet; details: final_at
    REPLICATED = auto()  # validators hold the data, so its owner may go offline
    SERVING = auto()  # the wallet's node serves peers; details: address, data_dir
    UNSTAKING = auto()  # details: amount_wei, role, ready_at
    VOLUNTEER_STARTED = auto()  # details: pid, stake_wei
    # A sponsor
    CAMPAIGN_CREATED = auto()  # details: campaign, reward_wei, resumed
    CANCELED = auto()  # details: until_at, the time until which work is still paid
    JOB_CREATED = auto()  # details: reward_wei, and resumed, which is true if an equal request had opened the job
    JOB_SETTLED = auto()  # details: state, which is SETTLED or REFUNDED
    MODEL_PINNED = auto()  # the wallet's node has stored the trained parameters; details: cid
    WAITING_FOR_COMMITTEE = auto()
    KEEP_RUNNING = auto()
    READS_PADDING = auto()
    UNSERVED = auto()  # too few validators or trainers for a job or campaign that is about to be opened
    # A contributor
    PROPOSED = auto()  # the scores can be appealed; details: until_at
    REVEAL_DUE = auto()  # the bond is lost unless the data is revealed in time; details: reveal_until_at
    SUBMISSION_COMMITTED = "committed"  # details: cid, items, fee_wei; `RESUMED` if it was committed before
    SUBMISSION_REVEALED = "revealed"  # validators can now fetch the data
    # A trainer
    AWAITING_COMMITTEE = auto()
    AWAITING_SEAT = auto()
    SEATED = auto()
    MOVED_ON = auto()
    AWAITING_SETTLEMENT = auto()
    BANNED = auto()
    BENCHMARK = auto()  # this machine's speed on a job's model
    LIAR_TRACED = auto()  # a gateway has found the browser that got it convicted
    EXPELLED = auto()
    FETCHING = auto()  # a job's model and data are being downloaded
    FETCHING_CHECKPOINT = auto()  # details: steps
    GATEWAY_RESULT = auto()  # details: browsers_wei, own_wei, delegated, checked, banned
    HANDOVER_FAILED = auto()
    JOB_FAILED = auto()
    LAUNCH = auto()  # the committee has started or restarted the training; details: launch, steps
    LEFT = auto()
    PASSED_OVER = auto()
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
    """A change or a warning. Its `kind` is its `topic`."""

    topic: StrEnum = Topic.NOTICE

    @property
    def kind(self) -> str:
        return self.topic.value


class TokensMoved(Notice, frozen=True):
    """The wallet has paid, received, staked or freed `amount_wei`, as the `topic` says."""

    topic: StrEnum
    amount_wei: int


class Note(Event, frozen=True):
    """A remark for people, such as which columns were read. `--json` prints it to stderr, as plain text."""


class Busy(Event, frozen=True):
    """A slow stage has begun or advanced. It lasts until the next event that is neither a `Note` nor `Planning`.

    A count follows a colon, as in "testing the model: 120 of 900 rows". An empty message only ends the last stage.
    """


current_listener = ContextVar[Listener]("current_listener", default=lambda _event: None)
"""The listener of the operation that the calling code is part of. A loop deep inside a library needs no parameter."""


def report_stage(message: str) -> None:
    """Report a `Busy` event from code that has no listener at hand. Outside an operation, this does nothing."""
    current_listener.get()(Busy(message))


def with_progress(items: Iterable[T], total: int, stage: str, unit: str = "rows") -> Iterator[T]:
    """Yield `total` items, and report how many of them are done, at the start and then every few seconds."""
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
    """The contracts hold something for this wallet, until `until_at` at the latest if that is known."""

    until_at: int | None


class Departure(Event, frozen=True):
    """`leave` has done what it can for now. Once nothing is `locked`, the wallet has everything back."""

    locked: list[Locked]
    tokens_wei: int


# Sponsors


class Planning(Event, frozen=True, tag="note"):
    """What was inferred or changed on the way to a `Plan`, such as the task or the truncated samples."""


class Plan(Event, frozen=True, kw_only=True):
    """What a training job would train, take and cost. `print` shows the main points, and `appendix` has the rest.

    Without a network or a reward, the terms are None. For a local run, so are the times, traffic and disk of a swarm.

    Attributes:
        spec: The training spec, as JSON values.
        first_gradient: The digest of the first gradient, which is the same on every machine.
        gradient_check: The result of the comparison with PyTorch, with the `distance` between the gradients.
        samples_per_s: The speed of one core of this machine, on which the times rest.
        baseline: The best baseline, if the task has one: its `method`, its `metric` and its cross-validated `score`.
        larger_models: For speech, the larger models by name, smallest first, with their time relative to this one's.
        appendix: Lines on everything else that the plan has decided or estimated, such as traffic and audits.
        rate_wei: The pay for each certified sample.
        cost_wei: What the sponsor spends if the job completes, with all fees.
        stake_wei: What each trainer must stake.
        fee_wei: The validators' part of the reward.
        audit_overhead: What the validators will compute, as a share of what the trainers do.
        lan_seconds: The training time on a LAN; `slow_link_seconds` is that on the slowest links of the spec.
    """

    spec: dict[str, Any]
    first_gradient: str
    gradient_check: dict[str, Any]
    train_samples: int
    validation_samples: int
    micro_batch: int
    samples_per_s: float
    baseline: dict[str, Any] | None = None
    larger_models: dict[str, float] = {}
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
    """A job's phase or its number of certified `steps` has changed. The chain counts one step for each all-reduce.

    `loss` is the mean training loss of the latest steps, if it is known.
    """

    steps: int
    loss: float | None = None


class ModelExported(Event, frozen=True, tag="model"):
    """The model after `step` optimizer steps was written to `file`.

    `metrics` has the "step", "loss", "samples" and any "accuracy" on the held-out rows, "before" and "after" training.
    It is empty unless this machine has created the job. Until the job `is_final`, an audit may still find a false step.
    `assessment` has the fields of an `Assessment` as JSON values, if the model was compared with a baseline. If it says
    `exports_baseline`, the file holds the baseline, and the `metrics` of the discarded model are under `trained`.
    """

    cid: str
    file: str
    metrics: dict[str, dict[str, float]]
    step: int
    is_final: bool
    assessment: dict[str, Any] | None = None


class Validated(Event, frozen=True):
    """The checkpoint after `step` optimizer steps has these validation `metrics`. If it `is_best`, then so far."""

    step: int
    metrics: dict[str, float]
    is_best: bool


class Evaluated(Event, frozen=True):
    """A job's model was run on a test set. `outcome` has the fields of an `Outcome`, as JSON values."""

    outcome: dict[str, Any]


# Contributors


class Scored(Event, frozen=True):
    """A submission's final result. If none of its `items` could be scored, `reason` says why."""

    accepted: int
    items: int
    amount_wei: int
    reason: str


# Trainers


class Joined(Event, frozen=True):
    """The trainer has joined a job of `steps` steps, which pays `rate_wei` for each certified sample."""

    steps: int
    rate_wei: int


class Step(Event, frozen=True, kw_only=True):
    """The swarm has committed the step number `step`, counted from 0.

    Attributes:
        share: This trainer's part of the step's `samples`; `shares` has every peer's part.
        credited: This trainer's samples in all steps so far, which are paid once they are certified.
        samples_per_s: The speed of the whole swarm.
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
    """The trainer's part in a job has ended, with these totals."""

    steps: int
    samples: int
    claimed_wei: int


class Deployed(Event, frozen=True):
    """A new network's `contracts` exist at these addresses, and its deployment file is at `path`."""

    chain_id: int
    contracts: dict[str, str]
    path: str


class NetworkJoined(Event, frozen=True):
    """A network's settings are saved, and the `wallet` at `address` has these balances on it."""

    chain_id: int
    wallet: str
    address: str
    tokens_wei: int
    gas_wei: int


class AwaitingFunds(Event, frozen=True):
    """A volunteer cannot start until `address` receives `missing_wei` in tokens and, if it `needs_gas`, some ether."""

    address: str
    missing_wei: int
    needs_gas: bool


class DashboardStarted(Event, frozen=True, tag="dashboard"):
    """The dashboard is served at `url`. Whoever has this link can use the dashboard, so keep it secret."""

    url: str


class GatewayStarted(Event, frozen=True, tag="gateway"):
    """A gateway serves its page at `url`, and its node at the multiaddr `peer`."""

    url: str
    port: int
    peer: str
