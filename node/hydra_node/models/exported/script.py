"""Write the script `predict.py` of an exported model, which runs the model from a shell.

The script holds the same code as the model card. The job's recipe may come from an untrusted sponsor, so it only
selects among fixed pieces of code.
"""

import os
import sys
from pathlib import Path
from typing import NamedTuple

from hydra_node.datasets.columns import with_role
from hydra_node.models.exported.baseline_model import BaselineMethod
from hydra_node.models.exported.prediction_code import prediction_code
from hydra_node.models.recipe import NetworkRecipe, Recipe, Task, TransformersRecipe, is_language_model
from hydra_node.system import terminal

SCRIPT_FILE = "predict.py"

_SCRIPT = '''\
"""Run this model: python predict.py {placeholder}{further}

All but the first and last lines is the code of README.md.
"""
import os, sys

if sys.argv[1:] in ([], ["--help"]):
    sys.exit(__doc__.partition("\\n\\n")[0])
caller = os.getcwd()
os.chdir(os.path.dirname(os.path.abspath(__file__)))

{code}
os.chdir(caller)
{call}
'''


class _Interface(NamedTuple):
    """What a script's user passes, the code that gives it to `predict`, and any further line of its help."""

    placeholder: str
    call: str
    further: str = ""


# Results are matched to files by their order, so a file that fails is not skipped.
_FOR_EACH_FILE = """\
for path in sys.argv[1:]:
    try:
        {}
    except UnicodeDecodeError:
        sys.exit(f"error: {{path}} is not UTF-8 text; save a spreadsheet as 'CSV UTF-8'")
    except (OSError, LookupError, ValueError) as error:
        sys.exit(f"error: {{path}}: {{error}}")"""
_EACH_FILE = _FOR_EACH_FILE.format("print(predict(path))")
_AS_CSV = 'print(predict({}).to_csv(index=False, lineterminator="\\n"), end="")'
_TABLE = _Interface("ROWS.csv", _FOR_EACH_FILE.format(_AS_CSV.format("path")))
_BY_INPUT_KINDS: dict[tuple[str, ...], _Interface] = {
    ("array",): _Interface("ARRAYS.npy", _FOR_EACH_FILE.format("print(*predict(np.load(path)).iloc[:, 0])")),
    ("image",): _Interface("PHOTO", _AS_CSV.format("sys.argv[1:]")),
}
_TEXT = _Interface("TEXT", 'print(predict(" ".join(sys.argv[1:])))')
_CHAT = _Interface(
    "TEXT",
    """\
if sys.argv[1:] == ["--chat"]:
    chatbot.talk()
else:
    predict(" ".join(sys.argv[1:]), print_piece)
print()""",
    "\nChat with it: python predict.py --chat",
)
_TEXT_PAIR = _Interface("TEXT TEXT", "[first, second] = sys.argv[1:]\nprint(predict(first, second))")
_BY_TASK = {
    Task.IMAGE_CLASSIFICATION: _Interface("PHOTO", _EACH_FILE),
    Task.TRANSCRIPTION: _Interface("RECORDING", _EACH_FILE),
}


def write_script(folder: Path, recipe: Recipe, baseline_method: BaselineMethod | None = None) -> None:
    """Write `predict.py` into an exported model's folder. A sponsor's own module gets none, since Hydra lacks its code.

    Args:
        folder: The export.
        recipe: The recipe of the job's model, which determines the script's arguments.
        baseline_method: The kind of baseline, if the export holds the baseline instead of the trained model.
    """
    if not isinstance(recipe, NetworkRecipe | TransformersRecipe):
        return
    kinds = tuple(column.kind for column in with_role(recipe.columns, "input"))
    if isinstance(recipe, NetworkRecipe):
        interface = _BY_INPUT_KINDS.get(kinds, _TABLE)
    elif is_language_model(recipe):
        interface = _CHAT
    else:
        reads_pairs = kinds.count("text") > 1 and not recipe.task.generates
        interface = _BY_TASK.get(recipe.task, _TEXT_PAIR if reads_pairs else _TEXT)
    code = prediction_code(recipe, baseline_method)
    text = _SCRIPT.format(code=code, **interface._asdict())
    (folder / SCRIPT_FILE).write_text(text, encoding="utf-8", newline="\n")


def script_placeholders(folder: Path) -> list[str]:
    """Return the names of the arguments of an export's `predict.py`, such as ["RECORDING"], or [] without a script."""
    script = folder / SCRIPT_FILE
    synopsis = script.read_text(encoding="utf-8").splitlines()[0] if script.exists() else ""
    return synopsis.partition(SCRIPT_FILE)[2].split()


def script_command(folder: Path, sample: Path | None = None) -> str:
    """Return the shell command that runs an export's `predict.py` on the file `sample`, or else on a placeholder."""
    script = folder / SCRIPT_FILE
    arguments = [_shorten(sample)] if sample else script_placeholders(folder)
    if not sample and script.exists() and _CHAT.further in script.read_text(encoding="utf-8"):
        arguments = ["--chat"]
    python = Path(sys.executable)  # noqa: TID251  a script does not import from the current directory
    return terminal.shell_command([_shorten(python), _shorten(script), *arguments])


def _shorten(path: Path) -> str:
    return os.path.relpath(path) if path.is_relative_to(Path.cwd()) else str(path)
