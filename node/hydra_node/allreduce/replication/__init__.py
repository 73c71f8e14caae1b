"""The parts of a `Member`. Start with `replica`. It may import all of `allreduce` but `member` and `runtime`."""
