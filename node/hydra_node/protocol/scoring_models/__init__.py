"""Pretrained models for scoring, which give identical results on every machine.

It may import `campaigns` and `compute`. Start at `catalog.py`, which chooses and loads the classes of `models.py`.
"""
