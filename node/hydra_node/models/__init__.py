"""Compile a model and its data into a program that trainers can run, and turn the trained result back into a model.

A *program* is a folder of traced computation graphs and initial weights. Trainers and validators run it without knowing
any model class. This package uses neither the chain nor Hydra's peers. Start at `compiler`.

Before training:

1. The model becomes a `draft`: a torch module, a loss, preprocessed samples and a schedule. `huggingface` drafts
   pretrained models, `builtin` drafts small networks, and `custom` drafts the sponsor's own module.
   They read the sponsor's `options`, fill in default `hyperparameters`, and store the samples in `sample_order`.
   `tables` defines the small network for a table.
2. `buckets` chooses the shapes of the micro-batches, and `compiler` traces the draft in those shapes. `phones` adjusts
   these choices for a job that browsers train.
3. `memory_plan` fits the program into the trainers' memory, and `gradient_check` compares its gradient with PyTorch's.
   `speed` finds how fast it trains.

A dry run goes through the same steps with a sample of the rows; see `estimates`.

After training, `saving` rebuilds the model as the program's `recipe` describes it, and `exported` adds the code that
runs the model without Hydra.
"""
