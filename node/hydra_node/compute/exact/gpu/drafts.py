"""A fusion while the planner is still adding to it, and the demands for a node's values that it can meet."""

from dataclasses import dataclass, field

from msgspec.structs import replace

from hydra_node.compute.exact.gpu import launches as ir
from hydra_node.compute.exact.gpu.access import Access
from hydra_node.compute.exact.graph import View


@dataclass(eq=False, slots=True)
class Demand:
    """A need for the values of a `view` in some form: packed, reduced, or stored in a certain place.

    Attributes:
        view: The values. For packing and reducing, they have the shape (batch, rows, depth).
        due: The index of the node at which the need arises.
        sink: What would meet the need, apart from its step.
        is_met: Whether some fusion has that sink.
    """

    view: View
    due: int
    sink: ir.Sink
    is_met: bool = False

    @property
    def is_transposed(self) -> bool:
        """Whether a fusion that exists for this demand should have the rows of the view as its columns."""
        return not isinstance(self.sink, ir.Store) and self.sink.is_transposed

    @property
    def orientations(self) -> tuple[bool, ...]:
        """The values of `is_transposed` with which a fusion can meet this demand."""
        return (False,) if isinstance(self.sink, ir.Store) else (False, True)

    def access(self, is_transposed: bool) -> Access:
        """Return which element of the view's node a fusion must have at each position."""
        axes = list(zip(self.view.shape, self.view.strides, strict=True))
        return Access.of(self.view.offset, [axes[0], axes[2], axes[1]] if is_transposed else axes)

    def tiling(self, is_transposed: bool) -> tuple[int | None, int | None]:
        """Return the rows and columns that the tiling of a fusion must have. None stands for any number."""
        if isinstance(self.sink, ir.Store):
            return None, None
        _, rows, depth = self.view.shape
        return (depth, rows) if is_transposed else (None, depth)


@dataclass(eq=False, slots=True)
class FusionDraft:
    """A fusion over `size` positions that is not yet complete.

    Attributes:
        wanted: The node that the fusion must store, if that is its purpose.
        rows: The rows in each batch of its tiling, once something depends on them.
        columns: The columns of its tiling, likewise.
        keys: For each of the `steps`, its node and the element of that node at each position.
        values: The number of the step for each of the `keys`.
    """

    size: int
    wanted: int | None = None
    rows: int | None = None
    columns: int | None = None
    steps: list[ir.Step] = field(default_factory=list)
    sinks: list[ir.Sink] = field(default_factory=list)
    keys: list[tuple[int, Access]] = field(default_factory=list)
    values: dict[tuple[int, Access], int] = field(default_factory=dict)

    @property
    def nodes(self) -> set[int]:
        """The nodes of which the fusion has any elements."""
        return {node for node, _ in self.keys}

    def add(self, node: int, access: Access, step: ir.Step) -> None:
        """Append a step that has the element `access` of a `node` at each position."""
        self.values[node, access] = len(self.steps)
        self.keys.append((node, access))
        self.steps.append(step)

    def adopt_tiling(self, rows: int | None, columns: int | None) -> bool:
        """Give the tiling these rows and columns and return True, unless it has others. None leaves either open."""
        if any(old and new and old != new for old, new in ((self.rows, rows), (self.columns, columns))):
            return False
        self.rows, self.columns = self.rows or rows, self.columns or columns
        return True

    def attach(self, demand: Demand, step: int, is_transposed: bool) -> None:
        """Add the sink that meets a demand with the values of a step."""
        sink = replace(demand.sink, step=step)
        self.sinks.append(sink if isinstance(sink, ir.Store) else replace(sink, is_transposed=is_transposed))

    def fusion(self) -> ir.Fusion:
        """Return the finished launch, without the steps that no sink needs."""
        needed = {sink.step for sink in self.sinks}
        for number, step in reversed(list(enumerate(self.steps))):
            if number in needed and isinstance(step, ir.Compute | ir.Lookup):
                needed.update(step.operands if isinstance(step, ir.Compute) else [step.row])
        numbers = {old: new for new, old in enumerate(sorted(needed))}

        def renumber(step: ir.Step) -> ir.Step:
            if isinstance(step, ir.Compute):
                return replace(step, operands=tuple(numbers[each] for each in step.operands))
            return replace(step, row=numbers[step.row]) if isinstance(step, ir.Lookup) else step

        tiling = None
        if self.columns:
            rows = self.rows or self.size // self.columns
            tiling = ir.Tiling(self.size // (rows * self.columns), rows, self.columns)
        steps = tuple(renumber(self.steps[number]) for number in numbers)
        return ir.Fusion(self.size, tiling, steps, tuple(replace(sink, step=numbers[sink.step]) for sink in self.sinks))
