"""The results of evaluating a job's model, as plain data that records and pages can hold without importing SciPy."""

from enum import StrEnum, auto
from typing import Literal

import msgspec

from hydra_node.datasets.sides import Sides
from hydra_node.evaluation.metrics import Change, Estimate, Metric, Prediction

MIN_ROWS = 10
"""The fewest test rows that a class or group needs in order to be named as a model's worst.

Among many tiny groups, one would always be the worst by chance. The sponsor still sees them, but a model card does not
list them.
"""


class Baseline(msgspec.Struct, frozen=True, kw_only=True):
    """The best baseline for a job's data: one that scikit-learn fits in seconds.

    Attributes:
        method: The kind of model, such as "character n-grams".
        metric: What the scores measure.
        score: The cross-validated score, which estimates how the model that is fitted on all rows does on new ones.
        held_out: The score on the job's held-out rows, when the model is fitted on the job's training rows.
        fitted_rows: The number of rows on which the exported model is fitted, held-out ones included.
        commonest_share: For a classifier, the accuracy of always answering the most common class.
        classes: For a classifier, the names of the classes among the cross-validated rows.
        untrained: How the job's own model compares with the baseline before any training.
        has_failed: Whether the baseline gives one answer for everything.
    """

    method: str
    metric: Metric
    score: Estimate
    held_out: Estimate
    fitted_rows: int = 0
    commonest_share: float = 0.0
    classes: tuple[str, ...] = ()
    untrained: Change | None = None
    has_failed: bool = False


class Validation(msgspec.Struct, frozen=True, kw_only=True):
    """The held-out rows and the baseline against which a job's model will be judged, prepared when the job is planned.

    The sponsor's machine keeps it, and the job publishes the part that quotes no data.

    Attributes:
        samples: The number of the job's validation samples. A long text gives several.
        dataset: The CID of the sponsor's dataset. Empty for the samples of a sponsor's own module.
        rows: The indices of the held-out rows in that dataset on which the model is assessed.
        positions: For each of `rows`, the indices of its samples among those of the job. Empty for speech.
        design_effect: How many times copies among these rows multiply the variance of a score.
        share: The sponsor's `validation_split`, or None for the default.
        speakers: For speech, the number of speakers of whom the job trains on no recording.
        speaker_names: For speech, the speaker of each of `rows`, or "" where that is unknown.
        caveat: What limits the meaning of a score on these rows, as a clause for the sponsor. Usually empty.
        baseline: The best baseline, if the task has one.
        baseline_predictions: The baseline's prediction for each of `rows`, from a fit that has not seen them.
        baseline_model: The baseline that is fitted on all rows, as the contents of its exported file.
        may_export_baseline: Whether the sponsor has left the choice of the model to Hydra.
        written: For speech, the lines of the written texts, in the model's letters. They are never published.
        written_digest: A hash of those texts, by which two jobs on the same recordings differ.
        sides: The rows that a model which can be trained further learns, and is scored on. They are never published.
    """

    samples: int = 0
    dataset: str = ""
    rows: tuple[int, ...] = ()
    positions: tuple[tuple[int, ...], ...] = ()
    design_effect: float = 1.0
    share: float | None = None
    speakers: int = 0
    speaker_names: tuple[str, ...] = ()
    caveat: str = ""
    baseline: Baseline | None = None
    baseline_predictions: tuple[Prediction, ...] = ()
    baseline_model: bytes = b""
    may_export_baseline: bool = False
    written: tuple[str, ...] = ()
    written_digest: str = ""
    sides: Sides | msgspec.UnsetType = msgspec.UNSET


class Example(msgspec.Struct, frozen=True):
    """What the `untrained` and the `trained` model write for a held-out row, which has this `prompt` and `truth`."""

    prompt: str
    truth: str
    untrained: str
    trained: str


class SliceKind(StrEnum):
    """Which rows of a test set a score covers: all of them, one class, one group, or a subgroup.

    A subgroup is a class within a group, or the intersection of two groups.
    """

    ALL = auto()
    CLASS = auto()
    GROUP = auto()
    SUBGROUP = auto()


class WordScore(msgspec.Struct, frozen=True):
    """A speech model's word `error` rate on some clips, and the number of `loops`: clips on which it repeats itself."""

    error: Estimate
    loops: int


class Slice(msgspec.Struct, frozen=True):
    """A model's score on a subset of a test set's rows, such as one class or one group.

    Attributes:
        name: The conditions that the rows meet, such as "sex=Female, income=high".
        kind: Whether these are all rows, a class, a group or a subgroup.
        rows: The number of rows.
        score: The model's score on them. For speech, this is the character error.
        change: The comparison with a reference model on the same rows, if there is one.
        words: For speech, the model's word error.
        reference_words: For speech, the word error of the reference model.
    """

    name: str
    kind: SliceKind
    rows: int
    score: Estimate
    change: Change | None = None
    words: WordScore | None = None
    reference_words: WordScore | None = None


class Decoding(msgspec.Struct, frozen=True, kw_only=True):
    """How a speech model's export uses its n-gram model, and what that gains on the held-out clips.

    Attributes:
        weight: The power with which the n-gram model's probabilities count.
        bonus: What each written letter adds to the logarithm of a text's probability.
        uses_written: Whether the n-grams include those of the written texts.
        error_alone: The character error without an n-gram model.
        error_with_transcripts: That with the n-grams of the training transcripts.
        error_with_written: That with those of the written texts too, if the job has any.
    """

    weight: float
    bonus: float
    uses_written: bool
    error_alone: float
    error_with_transcripts: float
    error_with_written: float | None = None


LengthRule = Literal["longer", "shorter", ""]
"""Which of two answers a model prefers whatever they say, or "" if it follows no such rule."""


class WrittenLengths(msgspec.Struct, frozen=True):
    """The mean tokens in a model's answers to some `prompts`, `before` and `after` training, and those `cut_off`."""

    prompts: int
    before: float
    after: float
    cut_off: int


class PairReport(msgspec.Struct, frozen=True, kw_only=True):
    """What else is known about a language model's accuracy on preference pairs.

    Attributes:
        longer: The accuracy of always choosing the longer answer.
        likelier: The share of the pairs whose chosen answer has the higher log-probability per token.
        likelier_before: That share for the model with which this one is compared, if there is one.
        where_longer_won: The model's accuracy on the pairs whose chosen answer is the longer one, if there are any.
        where_shorter_won: Its accuracy on those whose chosen answer is the shorter one.
        follows_length: Which length the model clearly prefers, unless it is shown to judge by more than length.
        groups: For a job's held-out pairs, the accuracy in each group of at least 10, the weakest first.
        written: For a job, the lengths of the answers that the model writes.
    """

    longer: Estimate
    likelier: Estimate
    likelier_before: Estimate | None = None
    where_longer_won: Estimate | None = None
    where_shorter_won: Estimate | None = None
    follows_length: LengthRule = ""
    groups: list[Slice] = []
    written: WrittenLengths | None = None


class Assessment(msgspec.Struct, frozen=True, kw_only=True):
    """How a trained model compares with the baseline, on the rows that its job has held out.

    Attributes:
        metric: What the scores measure.
        trained: The score of the trained model.
        change: The comparison with the `baseline` or, if the task has no baseline, with the untrained model.
        baseline: The best baseline, if the task has one.
        has_failed: Whether the trained model gives one answer for everything.
        prefers_baseline: Whether the baseline or the untrained model is the safer choice of the two.
        exports_baseline: Whether the export holds that model. It does not if the sponsor has named a model.
        speakers: For speech, the number of held-out speakers.
        voices: For speech, the results on all held-out clips, followed by those of each speaker, the weakest first.
        classes: For a classifier, the results of each class, the weakest first.
        caveats: What limits the meaning of these scores, as clauses for the sponsor.
        examples: A few texts that both models have written. They quote the data, so no export contains them.
        decoding: For a speech model with an n-gram model, how that is used.
        written_digest: Identifies the written texts with which `decoding` was chosen.
        free_model: The published model that was scored as the untrained one, if it is not the job's own base model.
        pairs: For preference pairs, how the model's ranking relates to the answers' lengths and to groups.
    """

    metric: Metric
    trained: Estimate
    change: Change
    baseline: Baseline | None = None
    has_failed: bool = False
    prefers_baseline: bool = False
    exports_baseline: bool = False
    speakers: int = 0
    voices: list[Slice] = []
    classes: list[Slice] = []
    caveats: list[str] = []
    examples: list[Example] = []
    decoding: Decoding | None = None
    written_digest: str = ""
    free_model: str = ""
    pairs: PairReport | None = None


class Confusion(msgspec.Struct, frozen=True):
    """A confusion matrix: `counts[i][j]` rows of the class `classes[i]` were predicted as `classes[j]`."""

    classes: list[str]
    counts: list[list[int]]


class Outcome(msgspec.Struct, frozen=True, kw_only=True):
    """How an exported model did on a test set.

    Attributes:
        job: The job's number, or None for a local run or a folder.
        model: The model's name, such as "job 2" or the name of its folder.
        is_baseline: Whether the model is a job's baseline or untrained model, instead of its trained one.
        reference: The name of the model with which this one was compared on the same rows, or "".
        test: The name of the test set, without its folder.
        metric: "accuracy", "root mean squared error", "bits per byte" or "character error".
        overall: The score on all rows.
        slices: The score of each class, group and subgroup, the weakest first. Each has a `name`, a `kind`, its number
            of `rows`, a `score` with `value`, `low` and `high`, and any `change` with `difference` and `verdict`.
        has_failed: Whether the model has given one answer for all rows.
        worst: The weakest slice that has at least 10 rows.
        confusion: For a classifier, which classes it mistakes for which, as `classes` and `counts`.
        warnings: What limits these results, such as test rows that were also trained on.
        answers: For a language model, the same results for the answers that it has written, with the `metric` "chrF",
            "exact match" or "exact match of final numbers". None if it has written none.
        pairs: For preference pairs, how the model's ranking relates to the answers' lengths.
    """

    job: int | None
    model: str
    is_baseline: bool = False
    reference: str = ""
    test: str
    metric: Metric
    overall: Slice
    slices: list[Slice]
    has_failed: bool = False
    worst: Slice | None = None
    confusion: Confusion | None = None
    warnings: list[str] = []
    answers: Outcome | None = None
    pairs: PairReport | None = None
