"""Score a language model on preference pairs: does it rank two answers as people did, and by more than their length?

DPO teaches a model to favor the chosen answer *more than its start does*, so a trained model's ranking is that of its
gain in log-probability over the start (its implicit reward, and TRL's `rewards/accuracies`). The start itself gains
nothing, and scores a half. Which answer is simply the likelier one can be asked of any model, and is reported too.

People often choose the longer answer, and a model may learn only that. A rule of length is right on all pairs that it
suits and wrong on all others, so the report also scores the pairs with a longer and a shorter chosen answer apart.
"""

import math
from collections.abc import Iterable, Mapping, Sequence
from functools import partial
from pathlib import Path
from statistics import fmean
from typing import NamedTuple

import numpy as np
import torch
from msgspec.structs import replace
from scipy import stats

from hydra_node.datasets.columns import Row, with_role
from hydra_node.datasets.readers.column_names import matches
from hydra_node.datasets.readers.values import name_of
from hydra_node.datasets.sharded import DatasetReader
from hydra_node.errors import UnsupportedModelError
from hydra_node.evaluation import groups, statistics
from hydra_node.evaluation.assessment import EXAMPLES, assess
from hydra_node.evaluation.metrics import UNSCORED, Estimate, Metric, Prediction
from hydra_node.evaluation.pair_text import warn_of_length
from hydra_node.evaluation.predictions import ModelRunner, open_runner
from hydra_node.evaluation.results import (
    MIN_ROWS,
    Assessment,
    Example,
    LengthRule,
    PairReport,
    Slice,
    Validation,
    WrittenLengths,
)
from hydra_node.events import with_progress
from hydra_node.models.draft import IGNORE_INDEX
from hydra_node.models.huggingface.base_model import writes_examples
from hydra_node.models.huggingface.chat_layout import words_of_user
from hydra_node.models.huggingface.generation import Writer
from hydra_node.models.huggingface.tasks.pair_packing import PairPart
from hydra_node.models.recipe import TransformersRecipe

WRITTEN_PROMPTS = 8
WRITTEN_TOKENS = 128
_MAX_GROUP_COLUMNS = 8
_OF_ONE_ANSWER = "(chosen|rejected)_.*|.*_(chosen|rejected)"


class PairScores(NamedTuple):
    """A model's log-probability of the two answers of a pair, and their numbers of tokens, from where they differ."""

    chosen: float
    rejected: float
    chosen_tokens: int
    rejected_tokens: int

    @property
    def tokens(self) -> tuple[int, int]:
        """Both numbers of tokens. They differ between models that have other tokenizers or limits."""
        return self.chosen_tokens, self.rejected_tokens


Scores = Sequence[PairScores | None]
"""The scores of some pairs, with None for each that the model cannot read."""


def score_rows(folder: Path, recipe: TransformersRecipe, rows: Iterable[Row]) -> Scores:
    """Run the language model in `folder` on `rows` with the recipe's columns. Raises UnsupportedModelError."""
    with torch.no_grad(), open_runner(folder, recipe) as runner:
        task = runner.preprocessor
        return [next((_score(runner, sample) for sample in task.encode(row)), None) for row in rows]


def score_samples(folder: Path, recipe: TransformersRecipe, samples: Iterable[Row]) -> Scores:
    """Do what `score_rows` does, given the samples that a job has stored for its rows."""
    with torch.no_grad(), open_runner(folder, recipe) as runner:
        return [_score(runner, sample | {"label": sample["label"][: len(sample["input"])]}) for sample in samples]


def _score(runner: ModelRunner, sample: Row) -> PairScores | None:
    parts = np.asarray(sample["answer"])[np.asarray(sample["label"]) != IGNORE_INDEX]
    tokens = [int((parts == part).sum()) for part in (PairPart.CHOSEN, PairPart.REJECTED)]
    task = runner.preprocessor
    chosen, rejected = map(
        float, task.pairs(task.model, runner.batch_of(sample), len(parts)).log_likelihoods(task.model)
    )
    if not math.isfinite(chosen + rejected):
        raise UnsupportedModelError("the model's output is not finite", remedy="train it with a lower `lr`")
    return PairScores(chosen, rejected, *tokens) if all(tokens) else None


def rank_by_gain(scores: Scores, start: Scores) -> list[Prediction]:
    """Return for each pair whether a model favors the chosen answer more than the model with the `start` scores."""
    both = zip(scores, start, strict=True)
    return [
        _ranking(ours.chosen - ours.rejected, theirs.chosen - theirs.rejected)
        if ours and theirs and ours.tokens == theirs.tokens
        else UNSCORED
        for ours, theirs in both
    ]


def are_comparable(scores: Scores, start: Scores) -> bool:
    """Return whether two models read most pairs as the same tokens, so that one can be the other's reference."""
    return 2 * sum(each.size for each in rank_by_gain(scores, start)) > sum(map(bool, start))


def rank_by_likelihood(scores: Scores) -> list[Prediction]:
    """Return for each pair whether the chosen answer has the higher log-probability per token."""
    return [
        _ranking(each.chosen / each.chosen_tokens, each.rejected / each.rejected_tokens) if each else UNSCORED
        for each in scores
    ]


def _ranking(chosen: float, rejected: float) -> Prediction:
    return Prediction(0.5 if chosen == rejected else float(chosen > rejected), 1)


def report_on_pairs(scores: Scores, start: Scores | None, variance_factor: float) -> PairReport:
    """Compare a model's ranking of some pairs with their lengths. It is the one by likelihood if there is no `start`.

    At least one pair must have scores. `variance_factor` is that of `statistics.estimate`.
    """
    ranked = rank_by_gain(scores, start) if start else rank_by_likelihood(scores)
    rows = [row for row, each in enumerate(ranked) if each.size]
    longer = [_ranking(*each.tokens) if each else UNSCORED for each in scores]

    def estimate(predictions: Sequence[Prediction], among: Sequence[int] = rows) -> Estimate:
        return statistics.estimate(
            Metric.ACCURACY, [predictions[row] for row in among], variance_factor=variance_factor
        )

    won_by_longer, won_by_shorter = ([row for row in rows if longer[row].total == side] for side in (1, 0))
    right = [[ranked[row].total for row in among] for among in (won_by_longer, won_by_shorter)]
    return PairReport(
        longer=estimate(longer),
        likelier=estimate(rank_by_likelihood(scores)),
        likelier_before=estimate(rank_by_likelihood(start)) if start else None,
        where_longer_won=estimate(ranked, won_by_longer) if won_by_longer else None,
        where_shorter_won=estimate(ranked, won_by_shorter) if won_by_shorter else None,
        follows_length=_followed_length(*right, variance_factor=variance_factor),
    )


def _followed_length(longer: Sequence[float], shorter: Sequence[float], *, variance_factor: float) -> LengthRule:
    """Return which length a model clearly prefers, unless the pairs show that it also judges by something else.

    `longer` and `shorter` say whether the model was right on each pair whose chosen answer has that length.
    """
    count = len(longer) + len(shorter)
    if not count:
        return ""
    threshold = float(stats.norm.ppf((1 + statistics.CONFIDENCE) / 2)) * math.sqrt(variance_factor) / 2
    if longer and shorter:
        # Whatever a model makes of length alone, its accuracies on the two kinds of pairs add up to one.
        skill = fmean(longer) + fmean(shorter) - 1
        if skill > threshold * math.sqrt(1 / len(longer) + 1 / len(shorter)):
            return ""
    leaning = (sum(longer) + len(shorter) - sum(shorter)) / count - 1 / 2
    if abs(leaning) <= threshold / math.sqrt(count):
        return ""
    return "longer" if leaning > 0 else "shorter"


def assess_pairs(
    folders: tuple[Path, Path],
    recipe: TransformersRecipe,
    samples: Sequence[Row],
    validation: Validation,
    data: DatasetReader | None,
) -> Assessment | None:
    """Compare a model that DPO has trained with its start, on its job's held-out pairs.

    Args:
        folders: The exports of the untrained and of the trained model.
        recipe: The description of both.
        samples: The job's sample for each of `validation.rows`.
        validation: The job's held-out rows.
        data: The sponsor's dataset, whose further columns define groups. None if it is not at hand.

    Returns:
        The result of `assessment.assess` with a `PairReport`, or None if no pair could be scored.
    """
    start, trained = (
        score_samples(folder, recipe, with_progress(samples, len(samples), f"testing the {name} model", "pairs"))
        for folder, name in zip(folders, ("untrained", "trained"), strict=True)
    )
    ranked, undecided = rank_by_gain(trained, start), rank_by_gain(start, start)
    found = assess(Metric.ACCURACY, validation, ranked, undecided)
    if found is None:
        return None
    variance_factor = validation.design_effect * statistics.SELECTION_VARIANCE
    lengths, examples = _write_answers(folders, samples) if all(map(writes_examples, folders)) else (None, [])
    cells = _group_cells(data, validation.rows) if data else {}
    report = replace(
        report_on_pairs(trained, start, variance_factor),
        groups=_score_groups(cells, ranked, undecided, variance_factor),
        written=lengths,
    )
    return replace(
        found, classes=[], examples=examples, pairs=report, caveats=[*warn_of_length(report), *found.caveats]
    )


def _group_cells(data: DatasetReader, rows: Sequence[int]) -> dict[str, list[str]]:
    """Return the values in some `rows` of the columns that may describe a pair's prompt or its judges."""
    unused = [each for each in with_role(data.columns, "unused") if each.kind in ("category", "text")]
    columns = [each for each in unused if not matches(_OF_ONE_ANSWER, each.name)]
    read = list(data.read(rows)) if columns else []
    cells = {column.name: [name_of(column, row[column.name]) for row in read] for column in columns}
    dividing = [name for name, values in cells.items() if 1 < len(set(values)) <= len(values) / 2]
    return {name: cells[name] for name in dividing[:_MAX_GROUP_COLUMNS]}


def _score_groups(
    cells: Mapping[str, Sequence[str]],
    ranked: Sequence[Prediction],
    reference: Sequence[Prediction],
    variance_factor: float,
) -> list[Slice]:
    """Return the score of each group, the weakest first. An export has these, so groups of few rows are left out."""
    rows = [row for row, each in enumerate(ranked) if each.size]
    parts = groups.split_into_slices(rows, (), [])
    for name, values in cells.items():
        _, *found = groups.split_into_slices(rows, (), [groups.by_name(name, values)])
        parts += [each for each in found if len(each.rows) >= MIN_ROWS]
    _, *slices = statistics.score_slices(Metric.ACCURACY, parts, ranked, reference, variance_factor=variance_factor)
    return sorted(slices, key=lambda each: (each.score.value, each.name))


def _write_answers(folders: tuple[Path, Path], samples: Sequence[Row]) -> tuple[WrittenLengths, list[Example]]:
    """Let the untrained and the trained model answer the shortest few prompts, which take the least time."""
    by_prompt = {tuple(each["input"][: int(each["prompt_tokens"])].tolist()): each for each in samples}
    prompts = [list(each) for each in sorted(by_prompt, key=len)[:WRITTEN_PROMPTS]]
    written = []
    for folder, name in zip(folders, ("untrained", "trained"), strict=True):
        writer = Writer.load(folder)
        answers = writer.answer(prompts, WRITTEN_TOKENS, temperature=0.0, seed=0)
        by_index = dict(with_progress(answers, len(prompts), f"writing answers with the {name} model"))
        written.append([by_index[index] for index in range(len(prompts))])
        tokenizer = writer.tokenizer
        del writer, answers  # or two models would be in memory

    def example(index: int) -> Example:
        sample = by_prompt[tuple(prompts[index])]
        chosen = sample["input"][sample["answer"] != PairPart.REJECTED][len(prompts[index]) :]
        decode = partial(tokenizer.decode, skip_special_tokens=True)
        prompt = words_of_user(tokenizer, prompts[index]) if tokenizer.chat_template else decode(prompts[index])
        truth = decode(chosen.tolist())
        return Example(prompt, truth, *(each[index].text for each in written))

    before, after = (fmean(answer.tokens for answer in each) for each in written)
    cut_off = sum(not answer.is_complete for each in written for answer in each)
    return WrittenLengths(len(prompts), before, after, cut_off), list(map(example, range(min(EXAMPLES, len(prompts)))))
