"""The pretrained models with which validators score submitted data. They give identical results on every machine.

Start at `catalog`, which chooses a campaign's models, checks that they are trusted and loads them. `models` has the
text, image and speech encoders and the language model, which run in the exact arithmetic of `compute`. This package may
import `campaigns` and `compute`.
"""
