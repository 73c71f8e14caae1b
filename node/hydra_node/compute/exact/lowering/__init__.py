"""Express torch's ATen operators in the few primitive operators of a graph. This translation is called *lowering*.

Each function takes the arguments of the ATen operator that it is registered for, with a `Value` in place of each
tensor. `registry` has the tables, and `pointwise`, `reductions`, `shapes`, `indexing`, `layers`, `windows`, `ctc` and
`randomness` fill them. The tracer handles `dtype=`, in-place variants and torch's own decompositions, and calls
`attention` for long sequences. `simplification` rewrites the finished trace.

To support another operator, add a function to the module of its kind, and a case to
`tests/unit/compute/exact/test_lowering.py`. The package imports only `builder` and `graph`. Start reading at
`pointwise`.
"""

from hydra_node.compute.exact.lowering import ctc, indexing, layers, pointwise, reductions, shapes, windows
from hydra_node.compute.exact.lowering.registry import FACTORIES, OPERATORS, VIEWS

__all__ = [
    "FACTORIES",
    "OPERATORS",
    "VIEWS",
    "ctc",
    "indexing",
    "layers",
    "pointwise",
    "reductions",
    "shapes",
    "windows",
]
