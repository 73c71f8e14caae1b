"""A reader can tell what each module is for."""

import ast

from tests.support.paths import ROOT

MODULES = [*ROOT.glob("node/hydra_node/**/*.py"), *ROOT.glob("validator/hydra_validator/**/*.py")]


def test_every_module_and_package_says_what_it_is_for() -> None:
    assert [path for path in MODULES if not ast.get_docstring(ast.parse(path.read_bytes()))] == []
