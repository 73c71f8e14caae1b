"""The slow operations that the dashboard can start, such as planning a job or exporting a model.

Each class holds the fields of a form, and its `run` calls `Client`. An action runs again from its start if the computer
was switched off meanwhile, so every `run` must be safe to repeat.
"""

import contextlib
import dataclasses
import filecmp
import io
import os
import runpy
import shutil
import sys
import time
import zipfile
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import Annotated, Any, ClassVar

import msgspec
from filelock import FileLock

from hydra_node.campaigns.request import CampaignRequest
from hydra_node.campaigns.reviews import Reviews
from hydra_node.client.client import Client
from hydra_node.client.transcribing import request_for, transcribe
from hydra_node.collection.parts import RecordingRemovedError
from hydra_node.dashboard.answers import describe_rows, shorten_table
from hydra_node.dashboard.collections import own_collections
from hydra_node.dashboard.copies import selection_digest, withdrawal_mark
from hydra_node.dashboard.view import ChainView
from hydra_node.datasets import audio
from hydra_node.datasets.columns import LabelKind
from hydra_node.datasets.errors import InvalidDataError
from hydra_node.datasets.readers import PersonalDataChoice, ReadOptions
from hydra_node.errors import HydraError
from hydra_node.events import Busy
from hydra_node.hosting.network import HostedNetwork
from hydra_node.ipfs.atomic_files import atomic_create
from hydra_node.jobs.kept_models import model_folder
from hydra_node.jobs.kept_texts import NGRAMS_PATTERN, TEXTS_FILE
from hydra_node.jobs.named_models import parse_model_name
from hydra_node.jobs.records import load_record, save_record
from hydra_node.jobs.request import JobRequest
from hydra_node.models.exported.script import script_placeholders
from hydra_node.models.options import TrainingOptions
from hydra_node.models.recipe import AUTO_MODEL
from hydra_node.system import filesystem
from hydra_node.transcription import TranscriptFormat

FILES, DRAFT, OUTPUT = "files", "draft", "output"
"""The folders of a task: for its uploads, for what it is writing, and for what it has written."""
Number = Annotated[int, msgspec.Meta(ge=1, lt=10**18)]


def output_lock(folder: Path) -> FileLock:
    """Return the lock that a process holds while it uses or replaces the output of the task in `folder`."""
    return FileLock(folder / "output.lock")


class PageAction(msgspec.Struct, kw_only=True, tag_field="action", forbid_unknown_fields=True):
    """The base class of the dashboard's slow operations, each of which is saved on disk and runs in a worker process.

    Attributes:
        needs_host: Whether the action would spend money on a public chain, and is therefore refused there.
        opens_job: Whether the action opens a job or a campaign, which canceling the action must cancel too.
        can_cancel: Whether the page offers to cancel the action while it runs.
        keeps_files: Whether the action, if it comes without files, uses those of the last one with its `task_name`.
        spent_fields: The fields whose uploads are deleted once the action has succeeded.
        withdrawals: The `withdrawal_marks` when the action was asked for. Its result is deleted once they differ.
        request_id: A random ID of the user's request. If the action runs again after an interruption, it finds the job
            that it has already opened by this ID, and does not open another. `StartJob` has the same ID as the
            `PlanJob` before it, and so uses the data that was prepared for that plan.
    """

    needs_host: ClassVar[bool] = True
    opens_job: ClassVar[bool] = False
    can_cancel: ClassVar[bool] = True
    keeps_files: ClassVar[bool] = False
    spent_fields: ClassVar[tuple[str, ...]] = ()
    withdrawals: dict[int, str] = {}
    request_id: str = ""

    @property
    def task_name(self) -> str:
        """The name of the folder in which the action is saved. A later action with the same name replaces this one."""
        return str(self.__struct_config__.tag)

    @property
    def copied_campaigns(self) -> Sequence[int]:
        """The IDs of the campaigns whose items the action's result has copied.

        The dashboard deletes such a result when one of those items is dropped or withdrawn.
        """
        return ()

    def withdrawal_marks(self, view: ChainView) -> dict[int, str]:
        """Return texts, by campaign, that change whenever somebody withdraws an item that the result may hold."""
        return {number: withdrawal_mark(view, number) for number in self.copied_campaigns}

    def known_names(self, folder: Path) -> dict[str, str]:
        """Return what the page says in place of the paths and IDs that messages have, given the task's `folder`."""
        return {f"{uploads}{os.sep}": "" for uploads in (folder / FILES).glob("*")}

    def run(self, client: Client, folder: Path) -> dict[str, Any]:
        """Carry out what the organizer has asked for on the dashboard. Every subclass implements this method.

        Args:
            client: The organizer's connection to the network.
            folder: The directory that holds the uploaded files, and receives the output.

        Returns:
            The result for the dashboard to show, as JSON values.

        Raises:
            HydraError: The action has failed, for a reason that the dashboard shows.
        """
        raise NotImplementedError


class _Columns(msgspec.Struct, kw_only=True, forbid_unknown_fields=True):
    """The `ReadOptions` that the dashboard's forms offer. `drop`, `use` and `tier` list names, separated by commas."""

    label: str = ""
    label_kind: LabelKind | None = None
    text: str = ""
    prompt: str = ""
    completion: str = ""
    chosen: str = ""
    rejected: str = ""
    tier: str = ""
    keep_marks: bool = False
    sheet: str = ""
    encoding: str = ""
    drop: str = ""
    use: str = ""
    skip_unlabeled: bool = False
    skip_unusable: bool = False
    personal_data: PersonalDataChoice = "stop"

    def to_options(self) -> ReadOptions:
        fields = msgspec.structs.asdict(self)
        for name in ("drop", "use", "tier"):
            fields[name] = tuple(each.strip() for each in fields[name].split(",") if each.strip())
        return ReadOptions(**fields)


def uploaded(folder: Path, field: str) -> str:
    """Return the path of the file or folder that a form's `field` has sent, or "" if it has sent none."""
    parent = folder / FILES / field
    entries = list(parent.glob("*"))
    if not entries:
        return ""
    return str(entries[0] if len(entries) == 1 else parent)


def enclosed_uploads(folder: Path) -> contextlib.AbstractContextManager[None]:
    """Return a context in which the uploads of the task in `folder` can link to no other file on this computer."""
    from hydra_node.transcription.sources import enclosed

    return enclosed(folder / FILES)


@contextlib.contextmanager
def erasing_outdated_archive(folder: Path) -> Iterator[None]:
    """Delete a task's upload `archive` if it may hold a recording that the organizer has removed for good."""
    try:
        yield
    except RecordingRemovedError:
        filesystem.remove(folder / FILES / "archive")
        raise


class CreateCampaign(PageAction, tag="collect"):
    """The dashboard's action that opens a data campaign, from the fields of the Collect form.

    The campaign asks for recordings of the sentences in the uploaded file `prompts`, or for more items like those in
    the uploaded `reference`. A warning about that file stops the action, unless `accepts_warnings` is set. If
    `spoken_freely`, the prompts are questions, pictures or recordings to answer. An upload `archive` is written down.
    People judge the answers in the upload `pairs`, or those that the one or two models give to the prompts. A model is
    a job's number or a published name, since any other name could be a folder on this computer.
    """

    opens_job = keeps_files = True
    spent_fields = ("archive",)
    license: str
    consent: str
    title: str = ""
    instructions: str = ""
    language: str = ""
    hours: float | None = None
    items: int | None = None
    days: int = 7
    accepts_warnings: bool = False
    spoken_freely: bool = False
    first_model: str = ""
    second_model: str = ""
    group: str = ""
    columns: _Columns = msgspec.field(default_factory=_Columns)

    def run(self, client: Client, folder: Path) -> dict[str, Any]:
        prompts = uploaded(folder, "prompts")
        request = CampaignRequest(
            prompts=prompts,
            questions=self.spoken_freely and prompts.lower().endswith((".txt", ".csv", ".tsv", ".xlsx")),
            archive=uploaded(folder, "archive"),
            reference=uploaded(folder, "reference"),
            pairs=uploaded(folder, "pairs"),
            answers_from=[
                _require_named(each.strip()) for each in (self.first_model, self.second_model) if each.strip()
            ],
            groups=[self.group] if self.group.strip() else [],
            columns=self.columns.to_options(),
            title=self.title,
            instructions=self.instructions,
            languages=self.language.lower().split(),
            hours=self.hours,
            items=self.items,
            commit_seconds=self.days * 24 * 3600,
            license_name=self.license,
            consent=self.consent,
            request_id=self.request_id,
        )
        with erasing_outdated_archive(folder), enclosed_uploads(folder):
            return {"campaign": client.create_campaign(request).number}


def _require_named(model: str) -> str:
    if not model.isdecimal() and isinstance(parse_model_name(model), Path):
        raise HydraError(f"there is no model {model!r}", expected="a job's number, or OWNER/NAME on Hugging Face")
    return model


class PlanJob(PageAction, tag="plan"):
    """The dashboard's action that plans a training job, without opening or publishing anything.

    The data is that of the `campaigns` with these IDs, together with each file or folder that was uploaded as `data`.
    """

    title: str = ""
    campaigns: list[Number] = []
    columns: _Columns = msgspec.field(default_factory=_Columns)

    @property
    def task_name(self) -> str:
        return "train"  # shared with `StartJob`, which thereby finds the uploaded file

    @property
    def copied_campaigns(self) -> Sequence[int]:
        return () if self.opens_job else self.campaigns

    def known_names(self, folder: Path) -> dict[str, str]:
        datasets = {cid: f"collection {number}" for number, cid in self._snapshots(folder).items()}
        return super().known_names(folder) | datasets | {str(folder / FILES / "data"): "the upload"}

    def _snapshot_file(self, folder: Path) -> Path:
        return folder / f"datasets-{self.request_id}.json"

    def _snapshots(self, folder: Path) -> dict[int, str]:
        """Return the CID of each campaign's dataset as of the plan, once the plan has read them."""
        return load_record(self._snapshot_file(folder), dict[int, str]) or {}

    def run(self, client: Client, folder: Path) -> dict[str, Any]:
        return {
            "plan": msgspec.to_builtins(
                client.plan_job(self._request(client, folder, AUTO_MODEL, TrainingOptions(min_trainers=1)))
            )
        }

    def _request(self, client: Client, folder: Path, model: str, training: TrainingOptions) -> JobRequest:
        files = sorted(map(str, (folder / FILES / "data").glob("*")))
        if any(each.lower().endswith(audio.SUFFIXES) for each in files):
            files = [str(folder / FILES / "data")]  # recordings are data only together with their transcripts
        if not (files or self.campaigns):
            raise HydraError("choose a collection or a file first")
        # An open campaign grows. With its later items, a job would differ from its plan, and from a repetition.
        snapshots = self._snapshots(folder)
        if not snapshots:
            snapshots = {number: client.dataset(f"campaign:{number}").cid for number in self.campaigns}
            save_record(self._snapshot_file(folder), snapshots)
        return JobRequest(
            data=[*snapshots.values(), *files],
            columns=self.columns.to_options() if files else ReadOptions(),
            model=model,
            title=self.title,
            training=training,
            request_id=self.request_id,
        )


class StartJob(PlanJob, tag="train"):
    """The dashboard's action that opens the job that `PlanJob` has planned, with the chosen model and epochs.

    Only the models that the page offers are accepted. Any other name could be a folder on this computer, whose content
    the job would send to the trainers.
    """

    opens_job = keeps_files = True
    model: Annotated[str, msgspec.Meta(pattern=rf"^({AUTO_MODEL}|openai/whisper-[\w-]+)$")] = AUTO_MODEL
    quick: bool = False
    epochs: float | None = None
    is_here: bool = False

    def run(self, client: Client, folder: Path) -> dict[str, Any]:
        training = TrainingOptions(quick=self.quick, epochs=self.epochs, min_trainers=1)
        request = self._request(client, folder, self.model, training)
        if self.is_here:  # slower computers would only add an exchange to each step
            request = dataclasses.replace(request, trainers=[client.address])
        return {"job": client.create_job(request).number}


class StartVolunteer(PageAction, tag="volunteer"):
    """The dashboard's action that starts a background trainer on this computer."""

    def run(self, client: Client, _folder: Path) -> dict[str, Any]:
        return {"pid": client.volunteer.start()}


class _OnOneJob(PageAction):
    """An action on the job or campaign with this `number`."""

    needs_host = False
    number: Number

    @property
    def task_name(self) -> str:
        return f"{super().task_name}-{self.number}"


class ExportModel(_OnOneJob, tag="model"):
    """The dashboard's action that exports a training job's model, as a folder and as a zip file to download.

    Attributes:
        has_job_ended: Set when the dashboard repeats an early export after the job's end, so that the model card has
            the result of the validators' audit.
    """

    has_job_ended: bool = False

    def withdrawal_marks(self, view: ChainView) -> dict[int, str]:
        # The host replaces this file by a shorter one once it has counted the n-grams without a withdrawn transcript.
        kept = self._kept_folder(view)
        return {0: str((kept / TEXTS_FILE).stat().st_size)} if kept else {}

    def has_other_ngrams(self, view: ChainView, folder: Path) -> bool:
        """Return whether the model that the task in `folder` has prepared has other n-grams than the host's copy."""
        kept = self._kept_folder(view)
        return kept is not None and any(
            not ((kept / each.name).exists() and filecmp.cmp(each, kept / each.name))
            for each in (folder / OUTPUT).glob(f"*/{NGRAMS_PATTERN}")
        )

    def _kept_folder(self, view: ChainView) -> Path | None:
        """Return the folder in which this computer's host keeps the job's model, if that was made with n-grams."""
        if view.reviews.collections is None:
            return None
        kept = model_folder(view.reviews.collections.path.parents[1], self.number)
        return kept if (kept / TEXTS_FILE).exists() else None

    def run(self, client: Client, folder: Path) -> dict[str, Any]:
        job = client.job(self.number)
        out = folder / DRAFT / f"hydra-job-{self.number}"
        exported = job.export(out)
        pack_download(client, out.with_suffix(".zip"))
        return {"step": exported.step, "is_final": exported.is_final}


class ExportDataset(_OnOneJob, tag="dataset"):
    """The dashboard's action that saves a campaign's data, without dropped or withdrawn items, as a zip file."""

    needs_host = True  # waiting for a campaign's dataset also advances the campaign, and collects its refund

    @property
    def copied_campaigns(self) -> Sequence[int]:
        return [self.number]

    def run(self, client: Client, folder: Path) -> dict[str, Any]:
        return _export_datasets(client, folder, [self.number], f"hydra-dataset-{self.number}.zip")


class ExportDatasets(PageAction, tag="datasets"):
    """The dashboard's action that saves several `campaigns` in one zip file.

    Each gets a folder of its own, since their columns, licenses and consents may differ.
    """

    campaigns: Annotated[list[Number], msgspec.Meta(min_length=1)]

    @property
    def copied_campaigns(self) -> Sequence[int]:
        return self.campaigns

    def run(self, client: Client, folder: Path) -> dict[str, Any]:
        return _export_datasets(client, folder, sorted(set(self.campaigns)), "hydra-datasets.zip")


def _export_datasets(client: Client, folder: Path, campaigns: Sequence[int], name: str) -> dict[str, Any]:
    """Write the datasets of some campaigns to a zip file with this `name`, in the draft of the task in `folder`.

    Returns:
        The numbers of contributed `items` and of the sponsor's `examples`, and the campaigns' `selection_digest`s.
    """
    filesystem.remove(folder / OUTPUT)  # if this run fails, nothing would notice later withdrawals from that
    reviews, history = Reviews.of(client.config.home, client.session.reader), client.session.reader.history
    rows, examples, selections = 0, 0, {}
    for number in campaigns:
        # Building a dataset first brings the review up to date. If that changes anything, the digest from before no
        # longer describes the dataset, and one from afterward could already include a later arrival.
        for _ in range(2):
            history.refresh()
            selections[number] = selection_digest(reviews, history, number)
            dataset = client.dataset(f"campaign:{number}")
            history.refresh()
            if selections[number] == selection_digest(reviews, history, number):
                break
        out = folder / DRAFT / f"hydra-dataset-{number}"
        rows += dataset.export(out)
        # Beside the folder, since a program that reads all of that would count each row twice.
        with contextlib.suppress(InvalidDataError):  # photos and recordings do not fit
            dataset.export(out.with_suffix(".csv"))
        if (collection := reviews.collection(number)) and (own := collection.state.examples):
            examples += len(own.rows)
    written = list((folder / DRAFT).iterdir())
    pack_download(client, folder / DRAFT / name)
    for path in written:
        filesystem.remove(path)
    return {"items": rows - examples, "examples": examples, "selections": list(selections.items())}


class AddSentences(_OnOneJob, tag="sentences"):
    """The dashboard's action that adds the `typed` lines, and those of the upload `prompts`, to a collection."""

    needs_host = True
    typed: str = ""

    def run(self, client: Client, folder: Path) -> dict[str, Any]:
        collection = client.collection(self.number)
        client.session.report(Busy("reading the sentences"))
        added = collection.add_sentences(Path(file)) if (file := uploaded(folder, "prompts")) else 0
        if self.typed.strip():
            added += collection.add_sentences(self.typed.splitlines())
        return {"added": added}


class ReopenCollection(_OnOneJob, tag="reopen"):
    """The dashboard's action that lets a collection take uploads for more `days`, up to `items` or `hours` in all."""

    needs_host = True
    can_cancel = False  # the collection is open from the moment at which its next campaign is planned
    items: int | None = None
    hours: float | None = None
    days: int = 7

    def run(self, client: Client, _folder: Path) -> dict[str, Any]:
        client.collection(self.number).reopen(items=self.items, hours=self.hours, days=self.days)
        return {}


class MakeBackup(PageAction, tag="backup"):
    """The dashboard's action that backs up the network which this computer hosts, for its owner to download."""

    def withdrawal_marks(self, view: ChainView) -> dict[int, str]:
        # One mark for all, since the backup can also hold a collection that began after it was asked for.
        return {0: str(sum(each.state.withdrawals for each in own_collections(view)))}

    def run(self, client: Client, folder: Path) -> dict[str, Any]:
        network = HostedNetwork(client)
        if not network.is_own:  # a home that hosts one network can also show the dashboard of another
            raise HydraError("only the page of this network's host can back it up")
        filesystem.remove(folder / OUTPUT)  # if this run fails, nothing would notice later withdrawals from that
        network.backup(folder / DRAFT / time.strftime("hydra-backup-%Y-%m-%d-%H%M.zip"))
        return {}


class CompareJobs(_OnOneJob, tag="compare"):
    """The dashboard's action that scores this job's model and an `earlier` job's on the rows that this job held out."""

    earlier: Number

    def run(self, client: Client, _folder: Path) -> dict[str, Any]:
        _, outcome = client.evaluate(self.earlier, self.number)
        return {"outcome": msgspec.to_builtins(outcome)}


class Predict(_OnOneJob, tag="predict"):
    """The dashboard's action that tries an exported model on some `texts`, or on the uploaded file `input`.

    It runs the `predict.py` of the export, so the organizer sees what a user of the download would get.
    """

    texts: list[str] = []

    def run(self, client: Client, folder: Path) -> dict[str, Any]:
        export = filesystem.private_directory(folder.parent / ExportModel(number=self.number).task_name)
        with output_lock(export):  # the model is exported again when its job ends
            return self._predict(client, folder, export / OUTPUT)

    def _predict(self, client: Client, folder: Path, export: Path) -> dict[str, Any]:
        script = next(export.glob("*/predict.py"), None)
        if script is None:
            raise HydraError(f"the model of job {self.number} is not prepared", remedy="prepare it on the job's page")
        client.session.report(Busy("running the model"))
        # The script runs within this process, because every user of the computer can read a child's arguments.
        # Any script but one for texts takes paths, and its errors quote the file. Such a script gets only the upload,
        # or a request could read any file on this computer, such as the host's key.
        inputs = script_placeholders(script.parent)
        arguments = self.texts if "TEXT" in inputs else [uploaded(folder, "input")]
        sys.argv = [str(script), *arguments]
        os.environ["HF_HUB_OFFLINE"] = "1"  # the model's config could otherwise make transformers download code
        try:
            with contextlib.redirect_stdout(io.StringIO()) as answer:
                runpy.run_path(str(script))
        except SystemExit as refusal:
            raise HydraError(str(refusal.code).removeprefix("error: ")) from None
        printed = answer.getvalue().strip()
        if inputs == ["ROWS.csv"]:
            return describe_rows(printed, folder / DRAFT / f"hydra-answers-{self.number}.csv")
        return {"answer": shorten_table(printed)}


class DraftTranscripts(_OnOneJob, tag="drafts"):
    """The dashboard's action that transcribes the uploaded recordings `data` with a job's model, into a zip file."""

    format: TranscriptFormat = TranscriptFormat.EAF
    tier: str = ""

    def run(self, client: Client, folder: Path) -> dict[str, Any]:
        uploads = sorted((folder / FILES / "data").glob("*"))
        if not uploads:
            raise HydraError("choose the recordings first")
        # Unlike the draft, this folder outlives an interruption, and so does the work in it.
        work = folder / f"work-{self.request_id}"
        for other in set(folder.glob("work-*")) - {work}:
            filesystem.remove(other)
        self._copy_model(folder, filesystem.private_directory(work) / "model")
        tiers = _Columns(tier=self.tier).to_options().tier
        request = dataclasses.replace(request_for(uploads, work / "drafts", self.format, tiers, None), is_download=True)
        try:
            with enclosed_uploads(folder):
                transcribe(client.session, request, work / "model")
        except InvalidDataError:
            if not any(request.out.rglob(f"*{self.format.suffix}")):
                raise  # otherwise a warning has named each recording that is left out
        hidden = shutil.ignore_patterns("*.unfinished")
        shutil.copytree(filesystem.private_directory(request.out), folder / DRAFT / "drafts", ignore=hidden)
        pack_download(client, folder / DRAFT / "drafts.zip")
        filesystem.remove(work)
        return {"files": len(list((folder / DRAFT).rglob(f"*{self.format.suffix}")))}

    def _copy_model(self, folder: Path, target: Path) -> None:
        """Copy the job's prepared model, which may be exported again during the hours that an archive takes."""
        export = filesystem.private_directory(folder.parent / ExportModel(number=self.number).task_name)
        with output_lock(export):
            script = next((export / OUTPUT).glob("*/predict.py"), None)
            if script is None:
                raise HydraError(f"the model of job {self.number} is not prepared", remedy="prepare it on this page")
            if not target.exists():
                with atomic_create(target) as temporary:
                    shutil.copytree(script.parent, temporary)


def pack_download(client: Client, file: Path) -> None:
    """Create a zip `file` with all else that is in its folder."""
    client.session.report(Busy("packing the download"))
    paths = sorted(file.parent.rglob("*"))
    with zipfile.ZipFile(file, "w") as archive:  # weights and recordings do not compress
        for path in paths:
            archive.write(path, path.relative_to(file.parent))
