"""The cases of `benchmarks.decoding` for what arrives on a socket."""

from benchmarks.support.decoding_cost import Case

CASES: dict[str, Case] = {}
