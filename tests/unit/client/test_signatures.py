"""Editors and notebooks can show the signature of each public method, although some of its types are not imported."""

import importlib
import inspect
import pkgutil

import pytest

from hydra_node import client

MODULES = [each.name for each in pkgutil.iter_modules(client.__path__, f"{client.__name__}.")]


@pytest.mark.parametrize("name", [*MODULES, "hydra_node.hosting.network"])
def test_every_public_method_has_a_signature(name):
    classes = inspect.getmembers(importlib.import_module(name), inspect.isclass)
    for owner in (each for _, each in classes if each.__module__ == name):
        for title, method in inspect.getmembers(owner, inspect.isfunction):
            if not title.startswith("_"):
                assert str(inspect.signature(method)).startswith("(")
