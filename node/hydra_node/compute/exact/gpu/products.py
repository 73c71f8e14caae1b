"""Choose the tiles of a deep matrix product, and render its kernel.

A block's dot product of 12-bit integers needs 29 bits, which no floating-point tensor core keeps. Each integer is
therefore split into its two bytes, and the four products of bytes are summed exactly, in int32. On most consumer cards
those four take as long as one product in bfloat16. The scaling and the sum over the blocks follow in float32.
"""

from typing import NamedTuple

from hydra_node.compute.exact.fused.instructions import ceil_div
from hydra_node.compute.exact.gpu.launches import LINE_BYTES, Buffer, Dot, Matmul, Tiling
from hydra_node.compute.exact.gpu.source import GpuTarget, Kernel, KernelCall, Text, header

HOPPER = "hopper"
"""The header that a target's dialect has if the GPU has Hopper's instructions."""
_BARRIER_BYTES = 16  # for each slot


class ProductTile(NamedTuple):
    """One way to divide a product among groups of threads. `kernels/product.h` explains most of the numbers.

    Attributes:
        body: The header with the kernel's statements.
        resident: How many groups should fit one multiprocessor at a time.
        speed: The results that a multiprocessor computes in a unit of time, relative to the other tiles.
    """

    body: str
    height: int
    width: int
    tall: int
    wide: int
    slots: int
    resident: int
    speed: float

    @property
    def threads(self) -> int:
        """The threads in a group: a warp of 32 for each `tall` x `wide` times 16 x 8 results."""
        return 32 * self.height * self.width // (16 * self.tall * 8 * self.wide)

    @property
    def slot_bytes(self) -> int:
        """The shared memory for one block of both operands."""
        return (self.height + self.width) * LINE_BYTES + (_BARRIER_BYTES if self.body != "product" else 0)


_TILES = (
    ProductTile("product", 32, 32, 1, 2, slots=6, resident=4, speed=0.4),
    ProductTile("product", 64, 64, 2, 4, slots=3, resident=4, speed=0.8),
    ProductTile("product", 128, 128, 2, 8, slots=3, resident=2, speed=1.0),
)
_HOPPER_TILES = (
    ProductTile("hopper_product", 128, 128, 1, 16, slots=6, resident=1, speed=1.4),
    ProductTile("hopper_product", 128, 192, 1, 24, slots=5, resident=1, speed=1.5),
)


def tiles_for(target: GpuTarget) -> list[ProductTile]:
    """Return the tiles that a GPU can use, each with as many of its slots as fit."""
    tiles = _TILES + (_HOPPER_TILES if HOPPER in target.dialect else ())
    fitted = [tile._replace(slots=min(tile.slots, target.shared_bytes // tile.slot_bytes)) for tile in tiles]
    return [tile for tile in fitted if tile.slots >= 2]


def fastest_tile(product: Matmul, target: GpuTarget) -> ProductTile:
    """Return the tile with which the busiest multiprocessor finishes its share of a product first."""

    def time(tile: ProductTile) -> float:
        return ceil_div(_count(product, tile), target.processors) * tile.height * tile.width / tile.speed

    return min(tiles_for(target), key=time)


def kernels_for(target: GpuTarget) -> dict[Kernel, ProductTile]:
    """Return every kernel with which a GPU may compute a product, each with its tile."""
    nothing = Buffer(0)
    smallest = Matmul(Dot(nothing, nothing, 1), Tiling(1, 1, 1), nothing, 0, 1)
    return {render_product(smallest, tile, target)[0].kernel: tile for tile in tiles_for(target)}


def render_product(product: Matmul, tile: ProductTile, target: GpuTarget) -> list[KernelCall]:
    """Return the calls that compute a product with a certain tile. There are several if one would take too long."""
    operands, count = product.operands, _count(product, tile)
    waves = max(1, target.launch_products // (tile.height * tile.width * operands.depth * target.processors))
    calls = []
    for first in range(0, count, waves * target.processors):
        text = Text()
        buffers = map(text.buffer, (operands.left, operands.right, product.result))
        numbers = map(text.number, (product.offset, product.row_stride, *product.tiling, operands.depth, first))
        text.lines += [
            f"enum {{ HEIGHT = {tile.height}, WIDTH = {tile.width}, TALL = {tile.tall}, WIDE = {tile.wide} }};",
            f"enum {{ SLOTS = {tile.slots}, THREADS = {tile.threads} }};",
            f"Product p = product_at({', '.join([*buffers, *numbers])} + GROUP, HEIGHT, WIDTH);",
            header(tile.body),
        ]
        groups = min(count - first, waves * target.processors)
        shared_bytes = tile.slots * tile.slot_bytes
        calls.append(text.call(groups, threads=tile.threads, resident=tile.resident, shared_bytes=shared_bytes))
    return calls


def _count(product: Matmul, tile: ProductTile) -> int:
    batch, rows, columns = product.tiling
    return batch * ceil_div(rows, tile.height) * ceil_div(columns, tile.width)
