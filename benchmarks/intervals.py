"""How often the intervals and verdicts that a job prints are true.

    python -m benchmarks.intervals DATA... [--rows 300] [--splits 100] [--json OUT]

Each case is a file of labeled texts, or several joined by a plus sign. In each split, `--rows` random rows are the
user's data, and a model's true score is its score on all the remaining rows. The split, the baseline and the assessment
are Hydra's own. To save hours, the texts are embedded once, and the job's training is replaced by ten passes of SGD on
fixed features, of which the best checkpoint is taken. That stand-in learns from the same features as the baseline, so
the two are about equally good, which is where a false "better" is likeliest.

    free_coverage      the splits in which the baseline's printed interval contains its true score
    trained_coverage   the same for the trained model
    export_coverage    the same for whichever of the two is exported
    free_width         the widest interval of the baseline, in points
    false_better       the splits in which the trained model is called better, although its true score is not higher
    export_loss        the mean true score of the baseline minus that of the export, in points
    power              the splits in which `job evaluate` calls a model better on `--rows` test rows, when it is ahead
                       of its rival by ten points

For `power`, the rival is the model of frozen embeddings, with as many of its answers changed as it takes to put it ten
points behind the n-grams. Counts are per 100 splits.
"""

import argparse
import warnings
from collections import defaultdict
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import numpy as np
import pandas
from sklearn.exceptions import ConvergenceWarning
from sklearn.linear_model import SGDClassifier
from threadpoolctl import threadpool_limits

from benchmarks.support import free_baselines, result
from hydra_node.compute.data.sampler import Indices
from hydra_node.datasets.columns import Column
from hydra_node.datasets.splitting import split_by_keys
from hydra_node.evaluation import baseline, statistics
from hydra_node.evaluation.assessment import assess
from hydra_node.evaluation.metrics import Estimate, Metric, Prediction, Verdict, predict_label
from hydra_node.evaluation.results import Validation
from hydra_node.models.draft import FrozenEmbeddings
from hydra_node.models.exported.baseline_model import BaselineMethod, BaselineModel
from hydra_node.models.huggingface.linear_probe import fit_probe
from hydra_node.models.recipe import TEXT_MODEL

MODE = result.Mode.LOCAL
MAX_ROWS = 3000
CHECKPOINTS = 10
TRUE_GAIN = 0.1


@dataclass(frozen=True)
class Corpus:
    """Distinct `texts` with their `embeddings`, and their `labels` as indices into the names of the column `label`."""

    texts: list[str]
    embeddings: Any
    labels: Indices
    label: Column

    def features(self, model: BaselineModel, rows: Indices) -> Any:
        """Return what a baseline reads of some rows."""
        if model.method is BaselineMethod.NGRAMS:
            return model.count_ngrams([self.texts[row] for row in rows])
        return self.embeddings[rows]

    def score(self, answers: Sequence[Any], rows: Indices) -> list[Prediction]:
        """Return the predictions of a model that has given these class names for some rows."""
        truths = (self.label.names[each] for each in self.labels[rows])
        return [predict_label(str(answer), truth) for answer, truth in zip(answers, truths, strict=True)]


def read_corpus(files: Sequence[str]) -> Corpus:
    """Read CSV files that have the columns `text` and `label`, and embed at most MAX_ROWS of their texts."""
    table = pandas.concat(map(pandas.read_csv, files)).drop_duplicates("text")
    table = table.sample(min(MAX_ROWS, len(table)), random_state=0)
    names, labels = np.unique(table.label.astype(str), return_inverse=True)
    embeddings = free_baselines.embed(TEXT_MODEL, [Column("text", "text")], [{"text": each} for each in table.text])
    return Corpus(list(table.text), embeddings, labels, Column("label", "category", "label", tuple(names)))


def run_split(corpus: Corpus, rows: int, seed: int) -> Iterator[tuple[str, float]]:
    """Play one job, and yield the value of each of the benchmark's metrics in it."""
    random = np.random.default_rng(seed)
    given, unseen = np.split(random.permutation(len(corpus.texts)), [rows])
    labels = corpus.labels[given]
    split = split_by_keys(random.integers(2**64, size=rows, dtype=np.uint64), share=None)
    training = given[split.training]
    probe = fit_probe(corpus.embeddings[training], labels[split.training], len(corpus.label.names))
    embeddings = FrozenEmbeddings(np.arange(rows), corpus.embeddings[given], probe.inverse_penalty)
    candidates = [
        baseline.embedding_candidate(embeddings, labels, corpus.label),
        baseline.ngram_candidate(np.arange(rows), [corpus.texts[row] for row in given], labels, corpus.label),
    ]
    free = baseline.choose_baseline(candidates, split, corpus.label)
    assert free is not None
    unseen_features = corpus.features(free.model, unseen)
    true_free = _accuracy(corpus.score(free.model.predict(unseen_features), unseen))

    features = next(each.features for each in candidates if each.method is free.model.method)
    names = np.array(corpus.label.names)
    trainee = SGDClassifier(alpha=1e-3, average=True, random_state=seed)
    checkpoints = []
    for _ in range(CHECKPOINTS):
        trainee.partial_fit(features[split.training], names[labels[split.training]], classes=names)
        held_out = corpus.score(trainee.predict(features[free.rows]), given[free.rows])
        checkpoints.append((held_out, trainee.predict(unseen_features)))
    held_out, answers = max(reversed(checkpoints), key=lambda each: _accuracy(each[0]))
    true_trained = _accuracy(corpus.score(answers, unseen))

    validation = Validation(baseline=free.summary, may_export_baseline=True)
    assessment = assess(Metric.ACCURACY, validation, held_out, free.predictions)
    assert assessment is not None
    printed, true_export = (
        (free.summary.score, true_free) if assessment.exports_baseline else (assessment.trained, true_trained)
    )
    yield "free_coverage", _contains(free.summary.score, true_free)
    yield "trained_coverage", _contains(assessment.trained, true_trained)
    yield "export_coverage", _contains(printed, true_export)
    yield "free_width", (free.summary.score.high or 1) - (free.summary.score.low or 0)
    yield "false_better", assessment.change.verdict is Verdict.BETTER and true_trained <= true_free
    yield "export_loss", true_free - true_export

    rival, ngrams = (each.fit(each.features, each.labels) for each in candidates)
    right = [
        [each.total for each in corpus.score(model.predict(corpus.features(model, unseen)), unseen)]
        for model in (ngrams, rival)
    ]
    yield "power", _detects_gain(np.array(right[0]), np.array(right[1]), rows, random)


def _detects_gain(right: Any, rival: Any, rows: int, random: np.random.Generator) -> bool:
    """Put a rival TRUE_GAIN behind a model, given which rows each has `right`, and compare both on random `rows`."""
    excess = round(len(right) * (rival.mean() - right.mean() + TRUE_GAIN))
    changed = random.choice(np.flatnonzero(rival == (excess > 0)), abs(excess), replace=False)
    rival[changed] = 1 - rival[changed]
    test = random.choice(len(right), rows)
    ours, theirs = ([Prediction(each, 1) for each in model[test]] for model in (right, rival))
    return statistics.compare(Metric.ACCURACY, ours, theirs).verdict is Verdict.BETTER


def _accuracy(predictions: Sequence[Prediction]) -> float:
    return float(np.mean([each.total for each in predictions]))


def _contains(printed: Estimate, truth: float) -> bool:
    return printed.low is not None and printed.high is not None and printed.low <= truth <= printed.high


def main(argv: Sequence[str] | None = None) -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("data", nargs="+")
    parser.add_argument("--rows", type=int, default=300, help="rows that the user has")
    parser.add_argument("--splits", type=int, default=100)
    parser.add_argument("--json", type=Path)
    arguments = parser.parse_args(argv)
    MODE.announce()

    rows = []
    for case in arguments.data:
        corpus = read_corpus(case.split("+"))
        values = defaultdict(list)
        with threadpool_limits(1), warnings.catch_warnings(action="ignore", category=ConvergenceWarning):
            for seed in range(arguments.splits):
                for metric, value in run_split(corpus, arguments.rows, seed):
                    values[metric].append(100 * float(value))
        for metric, measured in values.items():
            figure = max(measured) if metric == "free_width" else float(np.mean(measured))
            unit = "points" if metric in ("free_width", "export_loss") else "%"
            print(f"{Path(case).name}: {metric} {figure:.1f}", flush=True)
            rows.append(result.row(Path(case).name, "hydra", metric, unit, [figure]))
    result.write(arguments.json, "intervals", rows, ["scikit-learn"], mode=MODE)


if __name__ == "__main__":
    main()
