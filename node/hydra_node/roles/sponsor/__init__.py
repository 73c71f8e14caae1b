"""The sponsor, who turns a model and data into a job, pays for it and exports the result.

1. `finetuning`, `networks` or `custom` reduces a model and data to a `Draft`: a module, a loss and stored samples.
2. `planner` traces the draft into a program (`packaging`) and completes the job's spec (`options`, `links`).
3. `funding` escrows the reward and follows the job. It also runs data campaigns.
4. `export` turns the trained tensors back into a model, as the job's `recipe` describes.

Start with `finetuning.draft`, and then read `planner`. This is the only package that knows tasks and model classes. It
may import `roles.contributor`, `protocol` and the layers below.
"""
