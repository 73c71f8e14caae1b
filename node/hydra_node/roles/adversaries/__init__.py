"""Trainers that cheat, with which devnets and tests show that cheating is detected and unprofitable.

Start with `ATTACKS` in `gradients.py`. This package may import any role, but only `--adversary` loads it.
"""
