"""A builder of ONNX graphs that names every intermediate value."""

from collections.abc import Collection, Sequence
from itertools import count
from typing import Any

import numpy as np
import onnx
from numpy.typing import ArrayLike
from onnx import helper, numpy_helper

ML_DOMAIN = "ai.onnx.ml"
# The oldest versions that resize with antialiasing. Runtimes refuse versions that are newer than they are.
_OPSETS = {"": 18, ML_DOMAIN: 2}
_IR_VERSION = 8
_ROWS = "rows"


class OnnxGraph:
    """A graph under construction. A value is known by its name, and no intermediate value gets a `reserved` one."""

    def __init__(self, reserved: Collection[str]) -> None:
        self._graph = onnx.GraphProto(name="model")
        self._names = (f"v{number}" for number in count() if f"v{number}" not in reserved)

    def add_input(self, name: str, element_type: int, row_shape: Sequence[int | None] = ()) -> str:
        """Declare an input of shape (rows, *row_shape), in which None is any size, and return its name."""
        self._graph.input.append(helper.make_tensor_value_info(name, element_type, [_ROWS, *row_shape]))
        return name

    def add_output(self, name: str, value: str, element_type: int, row_shape: Sequence[int] = ()) -> None:
        """Declare that `value`, of shape (rows, *row_shape), is the output `name`."""
        self._graph.node.append(helper.make_node("Identity", [value], [name]))
        self._graph.output.append(helper.make_tensor_value_info(name, element_type, [_ROWS, *row_shape]))

    def apply(self, operator: str, *operands: str | ArrayLike, **attributes: Any) -> str:
        """Add a node and return its result. Operands other than names are constants; Python's numbers get 64 bits."""
        inputs = [each if isinstance(each, str) else self._constant(each) for each in operands]
        result = next(self._names)
        self._graph.node.append(helper.make_node(operator, inputs, [result], **attributes))
        return result

    def serialize(self, metadata: dict[str, str]) -> bytes:
        """Return the contents of an .onnx file."""
        opsets = [helper.make_opsetid(domain, version) for domain, version in _OPSETS.items()]
        model = helper.make_model(self._graph, opset_imports=opsets, ir_version=_IR_VERSION, producer_name="hydra")
        helper.set_model_props(model, metadata)
        return bytes(model.SerializeToString())

    def _constant(self, value: ArrayLike) -> str:
        name = next(self._names)
        self._graph.initializer.append(numpy_helper.from_array(np.asarray(value), name))
        return name
