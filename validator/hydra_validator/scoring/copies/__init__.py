"""Decide whether a submitted item is new, or a copy of a reference item or of an earlier submitted one.

Start at `duplicates`, which finds exact and disguised copies. `repeats` then keeps those that chance explains, as when
two people give the same answers in a form.
"""
