"""The slow operations that the dashboard can start, such as planning a job or exporting a model.

Each class holds the fields of a form, and its `run` calls `Client`. An action runs again from its start if the computer
was switched off meanwhile, so every `run` must be safe to repeat.
"""

import contextlib
import csv
import io
import os
import runpy
import sys
import zipfile
from pathlib import Path
from typing import Annotated, Any, ClassVar

import msgspec

from hydra_node.chain.bindings.events import Revoked
from hydra_node.client.client import Client
from hydra_node.datasets.columns import LabelKind
from hydra_node.datasets.errors import InvalidDataError
from hydra_node.datasets.readers import PersonalDataChoice, ReadOptions
from hydra_node.errors import HydraError
from hydra_node.events import Busy
from hydra_node.models.exported.script import script_placeholders
from hydra_node.models.options import TrainingOptions
from hydra_node.models.recipe import AUTO_MODEL
from hydra_node.roles.sponsor.campaigns.request import CampaignRequest
from hydra_node.roles.sponsor.jobs.request import JobRequest
from hydra_node.system import filesystem

FILES, DRAFT, OUTPUT = "files", "draft", "output"
"""The folders of a task: for its uploads, for what it is writing, and for what it has written."""
Number = Annotated[int, msgspec.Meta(ge=1, lt=10**18)]


class PageAction(msgspec.Struct, kw_only=True, tag_field="action", forbid_unknown_fields=True):
    """The base class of the dashboard's slow operations, each of which is saved on disk and runs in a worker process.

    Attributes:
        needs_host: Whether the action would spend money on a public chain, and is therefore refused there.
        request_id: A random ID of the user's request. If the action runs again after an interruption, it finds the job
            that it has already opened by this ID, and does not open another. `StartJob` has the same ID as the
            `PlanJob` before it, and so uses the data that was prepared for that plan.
    """

    needs_host: ClassVar[bool] = True
    request_id: str = ""

    @property
    def task_name(self) -> str:
        """The name of the folder in which the action is saved. A later action with the same name replaces this one."""
        return str(self.__struct_config__.tag)

    @property
    def copied_campaign(self) -> int | None:
        """The ID of the campaign whose items the action's result has copied, if any.

        The dashboard deletes such a result when one of those items is dropped or withdrawn.
        """
        return None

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
    """The `ReadOptions` that the dashboard's forms offer. `drop` and `use` list column names, separated by commas."""

    label: str = ""
    label_kind: LabelKind | None = None
    text: str = ""
    prompt: str = ""
    completion: str = ""
    sheet: str = ""
    encoding: str = ""
    drop: str = ""
    use: str = ""
    skip_unlabeled: bool = False
    skip_unusable: bool = False
    personal_data: PersonalDataChoice = "stop"

    def to_options(self) -> ReadOptions:
        fields = msgspec.structs.asdict(self)
        for name in ("drop", "use"):
            fields[name] = tuple(each.strip() for each in fields[name].split(",") if each.strip())
        return ReadOptions(**fields)


def _uploaded(folder: Path, field: str) -> str:
    """Return the path of the file or folder that a form's `field` has sent, or "" if it has sent none."""
    parent = folder / FILES / field
    entries = list(parent.glob("*"))
    if not entries:
        return ""
    return str(entries[0] if len(entries) == 1 else parent)


class CreateCampaign(PageAction, tag="collect"):
    """The dashboard's action that opens a data campaign, from the fields of the Collect form.

    The campaign asks for recordings of the sentences in the uploaded file `prompts`, or for more items like those in
    the uploaded `reference`. A campaign cannot be changed later, so a warning about that file stops the action, unless
    `accepts_warnings` is set.
    """

    license: str
    consent: str
    title: str = ""
    instructions: str = ""
    language: str = ""
    hours: float | None = None
    items: int | None = None
    days: int = 7
    accepts_warnings: bool = False
    columns: _Columns = msgspec.field(default_factory=_Columns)

    def run(self, client: Client, folder: Path) -> dict[str, Any]:
        request = CampaignRequest(
            prompts=_uploaded(folder, "prompts"),
            reference=_uploaded(folder, "reference"),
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
        return {"campaign": client.create_campaign(request).number}


class PlanJob(PageAction, tag="plan"):
    """The dashboard's action that plans a training job, without opening or publishing anything.

    The data is that of the campaign with the ID `campaign`, or else the uploaded file `data`.
    """

    title: str = ""
    campaign: Number | None = None
    columns: _Columns = msgspec.field(default_factory=_Columns)

    @property
    def task_name(self) -> str:
        return "train"  # shared with `StartJob`, which thereby finds the uploaded file

    @property
    def copied_campaign(self) -> int | None:
        return None if isinstance(self, StartJob) else self.campaign

    def run(self, client: Client, folder: Path) -> dict[str, Any]:
        return {"plan": msgspec.to_builtins(client.plan_job(self._request(client, folder, AUTO_MODEL, None)))}

    def _request(self, client: Client, folder: Path, model: str, epochs: float | None) -> JobRequest:
        data = _uploaded(folder, "data")
        if self.campaign:
            # An open campaign grows. With its later items, a job would differ from its plan, and from a repetition.
            snapshot = folder / f"dataset-{self.request_id}"
            if not snapshot.exists():
                filesystem.write_private(snapshot, client.dataset(f"campaign:{self.campaign}").cid.encode())
            data = snapshot.read_text(encoding="utf-8")
        return JobRequest(
            data=data,
            columns=self.columns.to_options(),
            model=model,
            title=self.title,
            training=TrainingOptions(epochs=epochs, min_trainers=1),
            request_id=self.request_id,
        )


class StartJob(PlanJob, tag="train"):
    """The dashboard's action that opens the job that `PlanJob` has planned, with the chosen model and epochs.

    Only the models that the page offers are accepted. Any other name could be a folder on this computer, whose content
    the job would send to the trainers.
    """

    model: Annotated[str, msgspec.Meta(pattern=rf"^({AUTO_MODEL}|openai/whisper-[\w-]+)$")] = AUTO_MODEL
    epochs: float | None = None

    def run(self, client: Client, folder: Path) -> dict[str, Any]:
        return {"job": client.create_job(self._request(client, folder, self.model, self.epochs)).number}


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

    def run(self, client: Client, folder: Path) -> dict[str, Any]:
        job = client.job(self.number)
        out = folder / DRAFT / f"hydra-job-{self.number}"
        exported = job.export(out)
        _archive(client, out)
        return {"step": exported.step, "is_final": exported.is_final}


class ExportDataset(_OnOneJob, tag="dataset"):
    """The dashboard's action that saves a campaign's data, without dropped or withdrawn items, as a zip file."""

    needs_host = True  # waiting for a campaign's dataset also advances the campaign, and collects its refund

    @property
    def copied_campaign(self) -> int | None:
        return self.number

    def run(self, client: Client, folder: Path) -> dict[str, Any]:
        filesystem.remove(folder / OUTPUT)  # if this run fails, nothing would notice later withdrawals from that
        history = client.session.reader.history
        history.refresh()
        withdrawals = len(history.find(Revoked, job_id=self.number))  # first, so that none is missed
        out = folder / DRAFT / f"hydra-dataset-{self.number}"
        dataset = client.dataset(f"campaign:{self.number}")
        count = dataset.export(out)
        # Beside the folder, since a program that reads all of that would count each row twice.
        with contextlib.suppress(InvalidDataError):  # photos and recordings do not fit
            dataset.export(out.with_suffix(".csv"))
        _archive(client, out)
        filesystem.remove(out)
        filesystem.remove(out.with_suffix(".csv"))
        return {"items": count, "withdrawals": withdrawals}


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
        export = folder.parent / ExportModel(number=self.number).task_name / OUTPUT
        script = next(export.glob("*/predict.py"), None)
        if script is None:
            raise HydraError(f"the model of job {self.number} is not prepared", remedy="prepare it on the job's page")
        client.session.report(Busy("running the model"))
        # The script runs within this process, because every user of the computer can read a child's arguments.
        # Any script but one for texts takes paths, and its errors quote the file. Such a script gets only the upload,
        # or a request could read any file on this computer, such as the host's key.
        arguments = self.texts if "TEXT" in script_placeholders(script.parent) else [_uploaded(folder, "input")]
        sys.argv = [str(script), *arguments]
        os.environ["HF_HUB_OFFLINE"] = "1"  # the model's config could otherwise make transformers download code
        try:
            with contextlib.redirect_stdout(io.StringIO()) as answer:
                runpy.run_path(str(script))
        except SystemExit as refusal:
            raise HydraError(str(refusal.code).removeprefix("error: ")) from None
        return {"answer": _shorten_table(answer.getvalue().strip())}


def _shorten_table(answer: str) -> str:
    """Return one line such as "Oak (92%)" for each row, if the `answer` is a table of probabilities as CSV."""
    if not answer.startswith(("label,p(", 'label,"p(')):
        return answer
    _, *rows = csv.reader(io.StringIO(answer))
    return "\n".join(f"{label} ({max(map(float, chances)):.0%})" for label, *chances in rows)


def _archive(client: Client, folder: Path) -> None:
    """Write a folder, and any files beside it, to a zip file with the folder's name."""
    client.session.report(Busy("packing the download"))
    paths = sorted(folder.parent.rglob("*"))
    with zipfile.ZipFile(folder.with_suffix(".zip"), "w") as archive:  # weights and recordings do not compress
        for path in paths:
            archive.write(path, path.relative_to(folder.parent))


AnyAction = CreateCampaign | PlanJob | StartJob | StartVolunteer | ExportModel | ExportDataset | CompareJobs | Predict
