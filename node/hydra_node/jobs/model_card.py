"""The README.md of an exported model: what was trained, how well, how it was checked, and how to load it."""

import json
from collections.abc import Sequence
from pathlib import Path

from hydra_node.compute.spec import describe_model, job_title
from hydra_node.datasets import columns, languages
from hydra_node.datasets.exporting import licenses
from hydra_node.datasets.exporting.card import describe_consent, escape_markdown
from hydra_node.datasets.lineage import Lineage, describe_license
from hydra_node.evaluation.results import Assessment
from hydra_node.evaluation.validation_text import describe_results, markdown_table
from hydra_node.jobs.assurance import CARD_WORDING
from hydra_node.jobs.trained_model import TrainedModel
from hydra_node.models.exported.baseline_model import BaselineMethod
from hydra_node.models.exported.prediction_code import describe_usage, prediction_code
from hydra_node.models.exported.script import SCRIPT_FILE
from hydra_node.models.huggingface.modelfile import describe_runtimes
from hydra_node.models.recipe import (
    WEIGHTS_FILE,
    ModuleRecipe,
    NetworkRecipe,
    PromptFormat,
    Recipe,
    TransformersRecipe,
    is_language_model,
)
from hydra_node.protocol.jobs.certified_head import Certification
from hydra_node.system.terminal import pluralize

_CARD = """\
---
tags: [hydra]
{header}---
# {title}
{facts}
{consent}
## Metrics
{metrics}
{test_results}
## Verification
{verification}

## Usage
{usage}"""
_FACTS_OF_THE_DATA = ("Origin", "Dataset CID", "Dataset license", "Input columns", "Predicted column")


def _metrics_section(trained: TrainedModel, assessment: Assessment | None) -> str:
    if not trained.spec.validation_split:
        return "The job had no validation split."
    checkpoint = str(trained.checkpoint)
    lines = [f"- {line}" for line in describe_results(trained.curve, checkpoint, assessment)]
    if not lines:
        return "The validation split is measured only for the job's sponsor, when it exports the best checkpoint."
    lines.append("- Scores are on rows that the model has not learned from, with 95% intervals in brackets.")
    if trained.is_own:
        lines.append("- A checkpoint that was chosen on these rows scores a little better on them than on new ones.")
    marked = "" if assessment and assessment.exports_baseline else checkpoint
    return "\n".join([*lines, "", markdown_table(trained.curve, marked)])


def _title(trained: TrainedModel, recipe: Recipe, *, is_trained: bool) -> str:
    """Return the sponsor's title or else, for a trained model, its base with what it has learned."""
    origin = trained.spec.provenance
    if origin.title or not (is_trained and origin.model and isinstance(recipe, TransformersRecipe)):
        return job_title(trained.spec) if origin.title or is_trained else f"Baseline of {job_title(trained.spec)}"
    direction = languages.direction(recipe.columns)
    purpose = f"to translate {direction}" if direction else f"for {recipe.task.traits.pipeline.replace('-', ' ')}"
    if recipe.prompt_format is PromptFormat.CHAT and not direction:
        purpose = "for chat"
    return f"{origin.model.rpartition('/')[2]}, fine-tuned {purpose}"


def _weight_type(recipe: Recipe, folder: Path | None) -> str:
    """Return the type of an export's weights, as its config states it."""
    if isinstance(recipe, TransformersRecipe) and recipe.ctc:
        return "float16"
    config = folder / "config.json" if folder else None
    return str(json.loads(config.read_bytes()).get("dtype") or "float32") if config and config.is_file() else "float32"


def _usage(recipe: Recipe, baseline_method: BaselineMethod | None, folder: Path | None) -> str:
    if is_language_model(recipe):
        chat = f"To chat with the model in a shell, run `python {SCRIPT_FILE} --chat`, which holds the code below.\n"
        return (
            f"{chat}{describe_runtimes(folder, recipe) if folder else ''}\n### transformers\n{describe_usage(recipe)}"
        )
    from_a_shell = f"To try the model from a shell, run `python {SCRIPT_FILE}`, which holds the code below.\n\n"
    if isinstance(recipe, TransformersRecipe) and not baseline_method:
        return from_a_shell + describe_usage(recipe)
    if not isinstance(recipe, ModuleRecipe):
        return f"{from_a_shell}```python\n{prediction_code(recipe, baseline_method)}\n```\n"
    code = f'from safetensors.torch import load_model\n\nload_model(model, "{WEIGHTS_FILE}")  # the sponsor\'s module'
    return f"```python\n{code}\n```\n"


def _describe_columns(recipe: NetworkRecipe, role: columns.Role) -> str:
    return "; ".join(f"{column.name!r}, {column.describe()}" for column in columns.with_role(recipe.columns, role))


def describe_coverage(audit_rate: float, certifications: Sequence[Certification], best_effort: str = "") -> str:
    """Return the sentences of a model card that say how many validators signed each step, and how much they recomputed.

    Args:
        audit_rate: The share of the steps that validators had to recompute, from 0 to 1.
        certifications: The validators' signed statements about the job's steps.
        best_effort: On a hosted network, a sentence about what its validator had time for. It replaces the rate.
    """
    if not certifications:
        return "No step was certified."
    fewest = min(each.signers for each in certifications)
    certified = f"Each step was certified by at least {pluralize(fewest, 'validator')}."
    if best_effort:
        return f"{certified} {best_effort}"
    if audit_rate == 0:
        return f"{certified} They checked its signatures, and replayed nothing."
    if audit_rate == 1:
        return f"{certified} Each of them had to replay it first."
    return (
        f"{certified} The committee was paid to replay {100 * audit_rate:g}% of the steps in full, and enough single "
        "contributions that skipping work loses money. That does not exclude a false step."
    )


def _describe_verification(trained: TrainedModel) -> str:
    if trained.job_id is None:
        return "This model was trained on its sponsor's own machine. Nobody else computed or checked any step."
    command = f"hydra-node job verify {trained.job_id}"
    paragraphs = [
        CARD_WORDING[trained.assurance],
        describe_coverage(trained.spec.audit_rate, trained.certifications, trained.best_effort),
        "All of this concerns only this job's steps, and not any model or earlier job from which it started.",
        *(f"**Warning:** {warning}." for warning in trained.warnings),
        f"To replay all of it on any machine, while a peer has the job's records, run `{command}`.",
    ]
    return "\n\n".join(paragraphs)


def render_card(
    trained: TrainedModel,
    recipe: Recipe,
    assessment: Assessment | None = None,
    *,
    test_results: str = "",
    folder: Path | None = None,
) -> str:
    """Return a model card in Markdown.

    Args:
        trained: The job's checkpoint.
        recipe: The job's recipe.
        assessment: The checkpoint's comparison with the baseline. If that is exported, the card describes the baseline.
        test_results: A further section, from `outcome_text.format_for_card`.
        folder: The export, whose files show the type of its weights and whether Ollama can run it.
    """
    spec = trained.spec
    origin = spec.provenance
    header = licenses.model_header(origin.model_license, origin.data_terms)
    header["base_model"] = origin.model if origin.revision else ""
    if isinstance(recipe, TransformersRecipe):
        header |= {"library_name": "transformers", "pipeline_tag": recipe.task.traits.pipeline}
    facts = {
        "Origin": f"Hydra job {trained.job_id}" if trained.job_id else "a local run of Hydra",
        "Model": describe_model(spec),
        "Weights": _weight_type(recipe, folder),
        "Base model": origin.model,
        "Base model revision": origin.revision,
        "Base model license": (origin.model_license or "unknown") if origin.model else "",
        "Dataset CID": origin.dataset or spec.dataset,
        "Dataset license": repr(describe_license(Lineage(origin.data_terms).license_name))[
            1:-1
        ],  # untrusted, so on one line
        "Training": f"{spec.steps:,} steps of {spec.global_batch:,} samples",
        "Checkpoint": f"after {pluralize(trained.step, 'step')}" + ("" if trained.is_final else ", not final"),
        "Optimizer": f"{spec.optimizer.name}, learning rate {spec.optimizer.lr:g}",
        "Program CID (graphs and initial weights)": spec.program,
        "Arithmetic": f"exact, version {spec.arithmetic}",
        "Trained parameters CID": trained.checkpoint,
        "Spec SHA-256": spec.digest().hex(),
    }
    if isinstance(recipe, NetworkRecipe):
        facts["Input columns"] = _describe_columns(recipe, "input")
        facts["Predicted column"] = _describe_columns(recipe, "label")
    verification = _describe_verification(trained)
    baseline_method = None
    if assessment and assessment.baseline and assessment.exports_baseline:
        baseline_method = BaselineMethod(assessment.baseline.method)
        facts = {name: value for name, value in facts.items() if name in _FACTS_OF_THE_DATA}
        facts["Model"] = f"{baseline_method}, fitted with scikit-learn on {assessment.baseline.fitted_rows:,} rows"
        verification = "This model was fitted on its sponsor's own machine. It contains none of the job's training."
        if baseline_method is BaselineMethod.EMBEDDINGS:
            facts["Base model"] = origin.model
            header["pipeline_tag"] = ""  # a pipeline would not use the baseline's output layer
        else:
            header = licenses.model_header("", origin.data_terms)
    elif assessment and assessment.exports_baseline and assessment.free_model:
        facts = {"Model": f"{assessment.free_model} as it is published, under its own license"}
        header |= licenses.model_header("", ()) | {"base_model": assessment.free_model, "license_name": ""}
        header.pop("base_model_license", None)
        verification = "This model contains none of the job's training, which has given a worse one."
    elif assessment and assessment.exports_baseline:
        facts["Checkpoint"] = "before training, which has made the model worse"
    return _CARD.format(
        header="".join(f"{key}: {json.dumps(value)}\n" for key, value in header.items() if value),
        title=escape_markdown(_title(trained, recipe, is_trained=not (assessment and assessment.exports_baseline))),
        facts="\n".join(f"- {name}: {escape_markdown(str(value))}" for name, value in facts.items() if value),
        consent=describe_consent(origin.data_terms),
        metrics=_metrics_section(trained, assessment),
        test_results=test_results,
        verification=verification,
        usage=_usage(recipe, baseline_method, folder),
    )
