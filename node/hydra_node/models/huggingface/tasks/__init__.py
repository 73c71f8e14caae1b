"""The tasks that transformers models can learn: how each turns dataset rows into samples, and what its loss is.

Each task is a subclass of `preprocessor.Preprocessor`, which a member of `recipe.Task` names. Start with
`text_classification`, the simplest one.

- `text_classification` and `language_modeling` share the tokenizer in `text`. `chat` tokenizes conversations.
- `preference` teaches a language model which of two answers is better. `pair_packing` reads their prompt only once,
  and `reference_model` runs the model without its adapters.
- `image_classification` classifies photos.
- `transcription` trains `whisper` on the spectrograms of clips.

The tasks that write text use `target_slots` to compute logits only for the tokens that count toward the loss.
"""
