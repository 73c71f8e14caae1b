"""Is an item new? Start at `duplicates`, which finds copies. `repeats` then keeps those that chance explains."""
