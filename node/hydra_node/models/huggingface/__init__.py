"""Fine-tune and export models of the transformers library.

Start with `finetuning.draft`, which prepares a job. It loads a `base_model`, decides on its `classification_head`, and
has one of the `tasks` preprocess the rows. `warm_start` fits a classifier's output layer with a `linear_probe`, and
`trainable_tokens` lets a language model learn its special tokens. A dry run gives the model `placeholders` for its
weights. A large model has `mapped_weights`, and `layer_stack` finds its equal layers.

After training, `rebuilding` merges and writes the weights, and `processor_files` writes the tokenizer and the settings.
`samples` stores the rows as samples, and `readability` finds texts that the tokenizer cannot read.

`generation` lets a language model answer chats. `modelfile` prepares one for Ollama, from its `chat_layout`.
"""
