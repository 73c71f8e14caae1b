"""Find the models that a host's folder keeps of its owner's ended jobs. They need no chain, and no block store.

`models/N` is an ordinary export of job N, with one more file that says what the export's command would have printed.
The module `model_keeping` writes the folders.
"""

from pathlib import Path

import msgspec

from hydra_node.chain.bindings.events import JobOpened
from hydra_node.evaluation.curve import Metrics
from hydra_node.evaluation.results import Assessment
from hydra_node.jobs.records import load_record
from hydra_node.networks.own_host import readable_collections
from hydra_node.session.own_host import HOST_FOLDER
from hydra_node.session.session import Session

RECORD_FILE = "kept.json"


class KeptModel(msgspec.Struct, frozen=True, kw_only=True):
    """The best model of an ended job, as a host's folder keeps it. Speakers have pseudonyms here.

    Attributes:
        number: The job's number.
        title: The job's title.
        ended_at: When the job ended, in the seconds of its chain's clock.
        result: The lines that say how good the model is. The first is the conclusion. Empty if nothing was measured.
        spec_hash: The digest of the job's spec.
        checkpoint: The CID of the trained weights.
        step: The number of optimizer steps that led to them.
        is_final: Whether the job's result has confirmed those steps.
        metrics: The scores on the held-out rows "before" and "after" training.
        assessment: The comparison with the baseline, which also says whether the folder holds the baseline instead.
        has_full_ngrams: Whether any n-grams in the folder may spell out single clips, as those of Hydra 0.7 do.
    """

    number: int
    title: str
    ended_at: int
    result: list[str]
    spec_hash: bytes
    checkpoint: str
    step: int
    is_final: bool
    metrics: Metrics
    assessment: Assessment | None
    has_full_ngrams: bool = True

    @property
    def is_baseline(self) -> bool:
        """Whether the folder holds the job's baseline or untrained model, because training did not do well enough."""
        return bool(self.assessment and self.assessment.exports_baseline)


def model_folder(home: Path, number: int) -> Path:
    """Return the folder in which the host in Hydra's `home` keeps the model of the job `number`. It may not exist."""
    return home / HOST_FOLDER / "models" / str(number)


def load_kept_model(home: Path, number: int) -> KeptModel | None:
    """Return the model that the host in Hydra's `home` keeps of the job `number`, or None if it keeps none."""
    return load_record(model_folder(home, number) / RECORD_FILE, KeptModel)


def list_kept_models(home: Path) -> list[KeptModel]:
    """Return the models that the host in Hydra's `home` keeps, oldest job first. `Job.export` saves a copy of one."""
    numbers = sorted(int(each.name) for each in model_folder(home, 0).parent.glob("*") if each.name.isdecimal())
    return [model for number in numbers if (model := load_kept_model(home, number))]


def kept_instead_of_job(session: Session, number: int) -> KeptModel | None:
    """Return the kept model of a job if it is all there is: the host is stopped, or its chain does not know the job."""
    kept = load_kept_model(session.config.home, number) if readable_collections(session) else None
    if kept is None or not session.has_network or session.is_own_host_down:
        return kept
    history = session.reader.history
    history.refresh()
    opened = history.latest(JobOpened, job_id=number)
    return None if opened and opened.terms.spec_hash == kept.spec_hash else kept
