"""How good a model is, how certain that is, and whether it beats the baseline: a simple model that costs nothing.

Every score is computed in one way: a model's outputs become one `Prediction` for each row, and `statistics` turns those
into a value of one of the `metrics`, with an interval, or into a paired comparison with another model. A job is scored
four times:

1. When the job is planned, `baseline` fits the baselines, cross-validates them and keeps the best.
2. While the job trains, `checkpoint_scoring` adds points to the validation `curve`, which decides when to stop.
3. After training, `assessment` compares the trained model with the baseline, and decides which of them to export.
4. On a test set, which `holdout` reads, `comparison` scores any exports by class and by `groups`.

The last two run exported folders through `predictions`, so their scores are those that a user of the export gets.
`transcripts` counts the errors of speech models, and `decoding` fits their n-gram models.
A language model also writes `answers` for a test set, which `answer_metrics` scores. `published` runs a model
that is no export.
`pairs` scores a language model on preference pairs, and `pair_text` describes that.
`results` holds the findings as plain data, and `validation_text` and `outcome_text` put them into words.

To add a metric, extend `metrics.Metric` and `predictions.metric_of`. Start reading at `assessment`.
"""
