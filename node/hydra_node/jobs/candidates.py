"""Choose what a job exports: its trained model, or its baseline, which is a simple model that needs no training job."""

import logging
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass, field
from functools import cached_property
from pathlib import Path
from typing import TYPE_CHECKING

import msgspec

from hydra_node.compute.engine.program import Program
from hydra_node.compute.inputs import open_program, open_samples
from hydra_node.compute.optim.optimizers import Vector
from hydra_node.datasets import sharded
from hydra_node.datasets.audio.pseudonyms import Pseudonyms
from hydra_node.datasets.columns import with_role
from hydra_node.datasets.lineage import Lineage
from hydra_node.datasets.splitting import split_dataset
from hydra_node.errors import HydraError
from hydra_node.evaluation.metrics import Metric, Prediction
from hydra_node.evaluation.results import Assessment, Decoding, Validation
from hydra_node.events import report_stage
from hydra_node.ipfs.blocks import Blocks
from hydra_node.ipfs.errors import StorageError
from hydra_node.ipfs.ipld.cid import Cid
from hydra_node.jobs import records
from hydra_node.jobs.kept_models import load_kept_model, model_folder
from hydra_node.jobs.kept_texts import KeptTexts, load_texts
from hydra_node.jobs.trained_model import TrainedModel, read_trained
from hydra_node.models.exported.baseline_model import BASELINE_FILE, BaselineMethod, BaselineModel
from hydra_node.models.exported.ctc_decoding import NGRAMS_FILE
from hydra_node.models.recipe import (
    ADAPTER_FOLDER,
    RECIPE_FILE,
    ModuleRecipe,
    Recipe,
    TransformersRecipe,
    decode_recipe,
    ranks_pairs,
)
from hydra_node.models.saving import read_recipe, save_model
from hydra_node.models.speech import recognizers
from hydra_node.models.speech.alphabet import Spelling
from hydra_node.models.speech.ngrams import counted_texts
from hydra_node.system import filesystem
from hydra_node.system.sandbox.scratch import temporary_folder

if TYPE_CHECKING:
    from hydra_node.evaluation.comparison import Contender
    from hydra_node.evaluation.held_out import HeldOutRows

_log = logging.getLogger(__name__)


@dataclass
class ExportCandidates:
    """Builds a job's trained model and its baseline as folders when first needed, and chooses which of them to export.

    Create it with `open_candidates`. All methods and properties block.

    Attributes:
        ipfs: Provides the job's files.
        trained: The checkpoint to consider.
        scratch: An empty folder in which the models are built.
        home: Hydra's home, in which a paid job's comparison with its baseline is cached. None for a local run.
        wants_trained: Whether the sponsor has asked for this very checkpoint, whatever the baseline scores.
        pseudonyms: Replaces the speakers' names in what is exported.
    """

    ipfs: Blocks
    trained: TrainedModel
    scratch: Path
    home: Path | None = None
    wants_trained: bool = False
    pseudonyms: Pseudonyms = field(default_factory=Pseudonyms)

    @cached_property
    def program(self) -> Program:
        """The job's traced model with its initial weights, loaded from IPFS."""
        return open_program(self.ipfs, self.trained.spec)

    @cached_property
    def recipe(self) -> Recipe:
        """The description of the job's model, columns and task, from which an export is built and run."""
        return read_recipe(self.program)

    @cached_property
    def trained_folder(self) -> Path:
        """A temporary folder with the trained model, like an export but without the model card and the script."""
        folder = self._network_folder
        if self._speech and self._speech.uses_ngrams:
            from hydra_node.evaluation.decoding import write_ngrams

            write_ngrams(folder, counted_texts(self._transcripts, self._written), self._decoding)
        return folder

    def write_full_ngrams(self, folder: Path) -> None:
        """Replace any n-grams of the chosen model's export in `folder` by the full ones, which reveal its texts."""
        if (folder / NGRAMS_FILE).exists():
            from hydra_node.evaluation.decoding import write_ngrams

            write_ngrams(folder, [*self._transcripts, *self._written], None, is_full=True)

    @property
    def _decoding(self) -> Decoding | None:
        return self.assessment.decoding if self.assessment else None

    @property
    def _written(self) -> tuple[str, ...]:
        """The written texts that the export's n-grams include."""
        return self._validation.written if not self._decoding or self._decoding.uses_written else ()

    def texts_by_origin(self) -> KeptTexts | None:
        """Return the texts of the exported n-grams with their submissions, or None if those are unknown."""
        if not (self._speech and self._speech.uses_ngrams) or self.exports_baseline:
            return None
        data, held_out = self._dataset_if_available
        if data is None:
            return None
        if not data.lineage.origins:
            return KeptTexts(data.lineage, self._transcripts, self._written)
        [column] = with_role(data.columns, "completion")
        rows = zip((row[column.name] or "" for row in data), data.lineage.row_origins(), strict=False)
        texts, origins = zip(*(each for index, each in enumerate(rows) if index not in held_out), strict=True)
        trained_on = set(self._transcripts)
        spelled = [each if each in trained_on else "" for each in map(Spelling.of(texts).spell, texts)]
        return KeptTexts(Lineage.of((), origins), spelled, self._written)

    @cached_property
    def _network_folder(self) -> Path:
        return self._save("trained", read_trained(self.ipfs, self.trained, self.program))

    @property
    def _validation(self) -> Validation:
        return self.trained.validation or Validation()

    @cached_property
    def _speech(self) -> recognizers.RecognizerKind | None:
        return recognizers.kind_of(self.recipe)

    @property
    def _free_model(self) -> str:
        """The published model that stands in for the untrained one, or "" if the job's own start is compared."""
        return self._speech.free_model(is_default=self._validation.may_export_baseline) if self._speech else ""

    @cached_property
    def _transcripts(self) -> list[str]:
        """The transcript of each clip that a model with n-grams was trained on, as far as it has not been erased."""
        from hydra_node.evaluation.decoding import read_transcripts

        home, number = self.home, self.trained.job_id
        if home and number and (texts := load_texts(model_folder(home, number))):
            kept = load_kept_model(home, number)
            if kept and kept.spec_hash == self.trained.spec.digest():
                return texts.transcripts
        assert isinstance(self.recipe, TransformersRecipe) and self.recipe.ctc
        try:
            train, _ = open_samples(self.ipfs, self.program).split(self.program.spec)
            return read_transcripts(train, self.recipe.ctc.letters)
        except (StorageError, KeyError) as error:
            _log.warning("the export lacks the n-grams of its transcripts, and so makes more errors: %s", error)
            return []

    @cached_property
    def chosen_recipe(self) -> Recipe:
        """The description of the model to export. It differs from the job's if a published model has won."""
        if self.exports_baseline and self._free_model:
            return decode_recipe((self.baseline_folder / RECIPE_FILE).read_bytes())
        return self.recipe

    @cached_property
    def baseline_folder(self) -> Path:
        """A temporary folder with the job's baseline or, if it has none, with the untrained model."""
        validation = self.trained.validation
        if self._speech and self._free_model:
            folder = self._save("untrained", None)
            recipe = recognizers.save_free_model(self._free_model, self._speech.recipe, folder)
            (folder / RECIPE_FILE).write_bytes(msgspec.json.encode(recipe))
            return folder
        if not (validation and validation.baseline):
            folder = self._save("untrained", self.program.read_parameters())
            if self._speech:
                self._speech.restore_start(folder)
            if self._speech and self._speech.uses_ngrams and not self._speech.starts_mute():
                from hydra_node.evaluation.decoding import write_ngrams

                # An earlier job's model has n-grams too. Without any, it would lose to a job that has learned nothing.
                write_ngrams(folder, counted_texts(self._transcripts, self._validation.written), None)
            return folder
        needs_pretrained_model = validation.baseline.method == BaselineMethod.EMBEDDINGS
        folder = self._save("free", self.program.read_parameters() if needs_pretrained_model else None)
        filesystem.discard(folder / ADAPTER_FOLDER)
        (folder / BASELINE_FILE).write_bytes(validation.baseline_model)
        model = BaselineModel.read(folder)
        assert model is not None
        (folder / BASELINE_FILE).write_bytes(model.without_rare_ngrams(validation.baseline.fitted_rows).to_bytes())
        return folder

    @cached_property
    def assessment(self) -> Assessment | None:
        """The comparison of the trained model with the baseline on the held-out rows. It is computed once.

        If that comparison fails, the scores that were measured during training decide, and a caveat says so. The result
        is None for a stranger's job, if no rows were held out, or if the model is the sponsor's own module.

        Raises:
            HydraError: The baseline may be exported, but nothing tells which of the two models is better.
        """
        key = str(self.trained.checkpoint)
        validation = self.trained.validation
        may_export_baseline = bool(validation and validation.may_export_baseline) and not self.wants_trained
        found = records.load_assessment(self.home, key) if self.home else None
        # Jobs with other written texts or another rival can reach the same checkpoint.
        if found is None or (found.decoding and (found.written_digest, found.free_model) != self._setting):
            try:
                found = self._assess()
            except (HydraError, OSError, MemoryError) as error:
                found = self._assess_by_curve(error, is_required=may_export_baseline)  # not cached, so it is retried
            else:
                if found and self.home:
                    records.save_assessment(self.home, key, found)
        # A job that names its model can reach the same checkpoint as one that does not, and then finds its record.
        return found and msgspec.structs.replace(found, exports_baseline=found.prefers_baseline and may_export_baseline)

    @property
    def exports_baseline(self) -> bool:
        """Whether the baseline is exported in place of the trained model, because training has not done well enough."""
        return bool(self.assessment and self.assessment.exports_baseline)

    @property
    def chosen_folder(self) -> Path:
        """The temporary folder with the model to export, which is the trained one unless the baseline wins."""
        return self.baseline_folder if self.exports_baseline else self.trained_folder

    def contenders(self, *, with_alternative: bool) -> list[Contender]:
        """Return the models to score on a test set. The last is the one that the job exports.

        With `with_alternative`, the candidate that was not chosen comes first, provided that the two have been
        compared.
        """
        validation = self.trained.validation
        name = f"job {self.trained.job_id}" if self.trained.job_id else "the model"
        if validation and validation.may_export_baseline and self.wants_trained:
            name += " (trained)"
        chosen = self.contender(name, self.chosen_folder)._replace(is_baseline=self.exports_baseline)
        if not (with_alternative and validation and self.assessment) or self._has_no_rival:
            return [chosen]
        if self.exports_baseline:
            return [
                self.contender("the trained model", self.trained_folder),
                chosen._replace(name=f"{name} (baseline)"),
            ]
        other = "the baseline" if validation.baseline else "the untrained model"
        return [self.contender(other, self.baseline_folder), chosen]

    @property
    def _has_no_rival(self) -> bool:
        """Whether the model is compared with one that writes nothing, which need not be built or run."""
        return bool(self._speech and self._speech.starts_mute() and not self._free_model)

    def contender(self, name: str, folder: Path) -> Contender:
        """Describe the exported model in `folder` for scoring on a test set, under the display name `name`.

        The result names the dataset rows that the model has learned from, so that test rows among them are reported.
        """
        from hydra_node.evaluation.comparison import Contender  # imports torch

        data, held_out = self._dataset_if_available
        is_baseline = (folder / BASELINE_FILE).exists()  # which is fitted on the held-out rows too
        return Contender(name, folder, self.trained.job_id, data, () if is_baseline else held_out)

    @cached_property
    def _dataset_if_available(self) -> tuple[sharded.DatasetReader | None, set[int]]:
        """The job's dataset if all its rows can be read, and the rows that are known not to have been trained on."""
        validation = self.trained.validation
        try:
            data = sharded.open_dataset(self.ipfs, Cid.parse(self.trained.spec.provenance.dataset))
            split = split_dataset(data, validation.share if validation else 0, self.pseudonyms)
        except HydraError as error:  # validators keep only the preprocessed samples, and withdrawn rows are erased
            _log.debug("the job's dataset is unavailable: %s", error)
            return None, set()
        sides = validation.sides if validation else None
        trained = sides.is_learned(split.rows).nonzero()[0] if sides else split.training
        return data, set(range(len(data))).difference(trained.tolist())

    def _assess(self) -> Assessment | None:
        validation = self.trained.validation
        if not (validation and validation.rows):
            return None
        recipe = self.recipe
        if isinstance(recipe, ModuleRecipe):
            return None
        from hydra_node.evaluation.assessment import EXAMPLES, assess
        from hydra_node.evaluation.held_out import HeldOutRows  # imports torch
        from hydra_node.evaluation.predictions import metric_of

        rows = HeldOutRows.open(self.ipfs, self.trained.spec, recipe, validation)
        if ranks_pairs(recipe):
            return self._assess_pairs(rows, recipe)
        decoding, trained = self._run_trained(rows, EXAMPLES)
        reference = list(validation.baseline_predictions)
        if self._has_no_rival:
            reference = [each._replace(total=each.size, answer="") for each in trained]
        elif not validation.baseline:
            reference = rows.predict(self.baseline_folder, "the untrained model", EXAMPLES)
        further = []
        if metric_of(recipe) is Metric.ACCURACY and len({each.truth for each in trained if each.size}) == 1:
            further = rows.predict_other_classes(self.trained_folder)
        assessment = assess(metric_of(recipe), validation, trained, reference, further)
        if assessment is None:
            raise HydraError("no held-out row can be scored")
        digest, free_model = self._setting
        return msgspec.structs.replace(assessment, decoding=decoding, written_digest=digest, free_model=free_model)

    def _assess_pairs(self, rows: HeldOutRows, recipe: TransformersRecipe) -> Assessment:
        from hydra_node.evaluation.pairs import assess_pairs

        folders = self.baseline_folder, self.trained_folder
        samples = [sample for [sample] in rows.samples()]
        assessment = assess_pairs(folders, recipe, samples, rows.validation, self._dataset_if_available[0])
        if assessment is None:
            raise HydraError("no held-out pair can be scored")
        return assessment

    @property
    def _setting(self) -> tuple[str, str]:
        return self._validation.written_digest, self._free_model

    def _run_trained(self, rows: HeldOutRows, examples: int) -> tuple[Decoding | None, list[Prediction]]:
        """Return the trained model's answers for the held-out rows, with the best use of its n-grams if it has any."""
        if not (self._speech and self._speech.uses_ngrams):
            return None, rows.predict(self._network_folder, "the trained model", examples)
        from hydra_node.evaluation.decoding import choose_decoding
        from hydra_node.evaluation.predictions import clips_of

        clips = clips_of(rows.recipe, rows.read("testing the trained model"))
        recognizer = recognizers.load_ctc(self._network_folder)
        return choose_decoding(recognizer, clips, self._transcripts, self._validation.written)

    def _assess_by_curve(self, error: Exception, *, is_required: bool) -> Assessment | None:
        """Compare the two models by their known scores, after `_assess` has raised `error`."""
        from hydra_node.evaluation.assessment import assess_by_curve

        trained = self.trained
        cause = error.what if isinstance(error, HydraError) else getattr(error, "strerror", None) or repr(error)
        _log.warning("cannot compare the trained model with the baseline: %s", cause)
        failure = " ".join(cause.replace(str(Path.home()), "~").split())  # a model's card gets published
        found = assess_by_curve(trained.validation or Validation(), trained.curve, str(trained.checkpoint), failure)
        if found is None and is_required:
            other_way = "name a .safetensors file as --out, for its weights"
            if trained.job_id:
                other_way = f"run: hydra-node job export {trained.job_id} --step {trained.step} --out FOLDER"
            raise HydraError(
                f"cannot tell whether the trained model or the baseline is better: {cause}",
                remedy=f"repeat the command, which trains nothing again; to get the trained model, {other_way}",
            ) from error
        return found

    def _save(self, name: str, parameters: Vector | None) -> Path:
        """Create a folder with the job's recipe and, if there are `parameters`, the job's model with those."""
        report_stage(f"building the {name} model")
        folder = self.scratch / name
        filesystem.discard(folder)  # an earlier attempt may have failed
        folder.mkdir()
        if parameters is not None:
            save_model(self.program, parameters, folder, is_own=self.trained.is_own)
        (folder / RECIPE_FILE).write_bytes(msgspec.json.encode(self.recipe))
        return folder


@contextmanager
def open_candidates(
    ipfs: Blocks,
    trained: TrainedModel,
    home: Path | None = None,
    *,
    wants_trained: bool = False,
    pseudonyms: Pseudonyms | None = None,
) -> Iterator[ExportCandidates]:
    """Yield an `ExportCandidates`, which chooses between exporting the checkpoint `trained` and its job's baseline.

    The baseline is a simple model that needs no training job. Both models are built in a temporary folder, which is
    deleted on exit. `ExportCandidates` describes the arguments.
    """
    with temporary_folder() as scratch:
        yield ExportCandidates(ipfs, trained, scratch, home, wants_trained, pseudonyms or Pseudonyms(home))
