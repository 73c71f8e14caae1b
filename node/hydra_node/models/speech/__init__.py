"""Speech recognizers. The default is a pretrained encoder with a CTC output, decoded with an n-gram model.

The rest of Hydra calls `recognizers`, which hides whether a model is of that kind or a Whisper. Start at `ctc_job`.

- Training: `ctc_job` prepares the samples and the schedule for the `network`, whose weights come from `loading`.
  `conformer` runs the encoder's layers in a form that traces well.
- Exporting: `exporting` writes a folder for transformers, and `ngrams` counts the n-gram model.
- Transcribing: `alignment` finds the times of words.
- Text: `orthography` and `letters` tell letters from punctuation, and `alphabet` turns texts into a model's letters.
"""
