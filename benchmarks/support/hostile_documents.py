"""The cases of `benchmarks.decoding` for documents that another party names by their hash."""

from benchmarks.support.decoding_cost import Case

CASES: dict[str, Case] = {}
