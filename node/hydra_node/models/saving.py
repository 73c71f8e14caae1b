"""Turn a program and its trained parameters back into a model that PyTorch or transformers loads."""

from collections.abc import Sequence
from functools import partial
from pathlib import Path

import msgspec

from hydra_node.compute.engine import serialization
from hydra_node.compute.engine.manifest import FrozenTensor
from hydra_node.compute.engine.program import Program, view_frozen
from hydra_node.compute.exact.weights import Frozen, widen
from hydra_node.compute.optim.optimizers import Vector
from hydra_node.errors import UnsupportedModelError
from hydra_node.models.recipe import (
    EXPORTED_FILES,
    RECIPE_FILE,
    RECIPE_KEY,
    WEIGHTS_FILE,
    ModuleRecipe,
    NetworkRecipe,
    Recipe,
    TransformersRecipe,
    decode_recipe,
)
from hydra_node.models.speech.exporting import save_recognizer
from hydra_node.system import extras, filesystem, mapped_files
from hydra_node.system.allocator import infrequent_garbage_collection
from hydra_node.system.sandbox.confinement import SandboxGrant
from hydra_node.system.sandbox.process import CallLimits, SandboxFailedError, call_once, start_in_advance

VALIDATION_FILE = "validation.msgpack"
"""The file in a job's program that holds the baseline. It plays no part in training, and is not exported."""
REBUILDING_SECONDS = 300  # and one more for each megabyte of weights
_REBUILDING_BYTES = 3 * 10**9  # for the libraries
_REBUILDING_COPIES = 4  # of the weights
_FROZEN_FILE, _TRAINED_FILE = "frozen.bin", "trained.safetensors"


def read_recipe(program: Program) -> Recipe:
    """Return the recipe in a job's program, which says how to rebuild its model.

    A program without a recipe counts as a sponsor's own module, of which only the tensors are known.
    """
    if RECIPE_FILE in program.files:
        return decode_recipe(program.files[RECIPE_FILE].read_bytes())
    frozen = (name.removeprefix("state/") for name in program.manifest.encodings if name.startswith("state/"))
    return ModuleRecipe((*program.shapes(), *frozen))


def save_model(program: Program, parameters: Vector, folder: Path, *, is_own: bool = False) -> None:
    """Write a job's trained model into an empty folder, in a form that PyTorch or transformers loads.

    Args:
        program: The job's program, which has the frozen weights and the recipe.
        parameters: The trained parameters as one flat vector.
        folder: The destination.
        is_own: Whether the caller created the job. Otherwise its files are untrusted, and a transformers model is
            rebuilt in a sandbox.

    Raises:
        UnsupportedModelError: The program's recipe or config does not match its tensors, or its files take too much
            time or memory.
    """
    recipe = read_recipe(program)
    if not isinstance(recipe, TransformersRecipe):
        _save_widened(_state(program, parameters), recipe, folder / WEIGHTS_FILE)
        return
    if recipe.ctc:  # nothing but numbers comes from the sponsor, so no sandbox is needed
        save_recognizer(recipe.ctc, _state(program, parameters), folder)
        return
    with filesystem.scratch_folder(".hydra-", folder) as scratch:
        _rebuild_in(scratch, program, parameters, recipe, is_own=is_own)
        # A sandbox that was taken over could add a transformers.py, which the model card's example would import.
        for name in EXPORTED_FILES:
            if (scratch / name).is_file():
                (folder / name).parent.mkdir(exist_ok=True)
                filesystem.replace(scratch / name, folder / name)


def _rebuild_in(
    folder: Path, program: Program, parameters: Vector, recipe: TransformersRecipe, *, is_own: bool
) -> None:
    grant = SandboxGrant(folder=folder)
    if not is_own and extras.installed(extras.Extra.SPONSOR):  # the imports take as long as all the rest
        start_in_advance(grant, __name__, "hydra_node.models.huggingface.rebuilding", "transformers.modeling_utils")
    names = (name for name in program.extra_files() if name not in (RECIPE_FILE, VALIDATION_FILE))
    files = {name: program.files[name].read_bytes() for name in names}
    with (folder / _FROZEN_FILE).open("wb") as file:
        file.writelines(program.frozen_stream())
    with (folder / _TRAINED_FILE).open("wb") as file:
        file.writelines(serialization.buffers(program.unflatten(parameters, "state/"), {}))
    rebuild = partial(_rebuild, recipe, files, program.manifest.frozen, str(folder.absolute()))
    if is_own:
        rebuild(is_own=True)
        return
    size = parameters.nbytes + sum(
        max(2 * each.size, each.encoding.nbytes(each.size)) for each in program.manifest.frozen
    )
    limits = CallLimits(REBUILDING_SECONDS + size / 1e6, _REBUILDING_BYTES + _REBUILDING_COPIES * size)
    try:
        call_once(rebuild, limits, grant)
    except SandboxFailedError as error:
        raise UnsupportedModelError(
            f"cannot rebuild the model from its sponsor's files: {error.what}",
            remedy="if you trust the sponsor, try again on a larger or less busy machine",
        ) from error


def _rebuild(
    recipe: TransformersRecipe,
    files: dict[str, bytes],
    frozen: Sequence[FrozenTensor],
    folder: str,
    *,
    is_own: bool = False,
) -> None:
    inputs: dict[str, Frozen] = dict(serialization.load(Path(folder, _TRAINED_FILE).read_bytes())[0])
    if frozen:
        inputs |= view_frozen(frozen, mapped_files.map_file(Path(folder, _FROZEN_FILE)))
    with infrequent_garbage_collection():
        from hydra_node.models.huggingface.rebuilding import save_transformers  # only the sandbox imports transformers

        save_transformers(recipe, files, _by_own_names(inputs), Path(folder), is_own=is_own)


def _state(program: Program, parameters: Vector) -> dict[str, Frozen]:
    """Return the parameters and buffers of the traced module, by their names in it."""
    return _by_own_names(program.read_frozen() | program.unflatten(parameters, "state/"))


def _by_own_names(inputs: dict[str, Frozen]) -> dict[str, Frozen]:
    return {name.removeprefix("state/"): each for name, each in inputs.items() if name.startswith("state/")}


def _save_widened(tensors: dict[str, Frozen], recipe: NetworkRecipe | ModuleRecipe, path: Path) -> None:
    """Write the state dict of a built-in network or of a sponsor's own module, with all floats in float32."""
    metadata = {}
    if isinstance(recipe, NetworkRecipe):
        metadata[RECIPE_KEY] = msgspec.json.encode(recipe).decode()
    else:
        # Buffers that are not persistent would make `load_state_dict` fail.
        tensors = {name: tensors[name] for name in recipe.names if name in tensors}
    with path.open("wb") as file:
        file.writelines(serialization.buffers({name: widen(each) for name, each in tensors.items()}, metadata))
