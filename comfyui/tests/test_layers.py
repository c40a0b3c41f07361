# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""The layers of the pack, which docs/contributing/architecture.md describes."""

import ast
import unittest

import sources

from comfyui.endpoint import uploads
from comfyui.host import values

# Packages and root modules, the lowest layer first. A module may import its own layer and lower ones.
LAYERS = (
    "boundary confinement errors wire",
    "host refuse",
    "prompts",
    "endpoint client cluster connection discovery late same sharing",
    "gain",
    "forwards",
    "recording",
    "handwritten bypass inside lora remote",
    "weights",
    "sampling",
    "deferred",
    "models patcher",
    "node_classes demo gantt nodes text",
    "setup",
    "lookahead checking",
    "ui page",
    "__init__ startup",
)
RANKS = {name: rank for rank, layer in enumerate(LAYERS) for name in layer.split()}
# remote.py has the hand-written model, but also Run and Request, which both forms use.
EXCEPTIONS = {("forwards/forward_cache.py", "remote"), ("recording/deployment.py", "remote")}


def find_unit(path):
    """Returns the package or root module of a path within the pack."""
    return path.partition("/")[0].removesuffix(".py")


def list_imports(path, source):
    """Yields the imported packages and root modules, also from functions and from imports for type checking.

    Only relative imports count, because ComfyUI names the pack after its folder. test_rules.py refuses absolute ones.
    """
    for node in ast.walk(ast.parse(source)):
        if isinstance(node, ast.ImportFrom) and node.level > path.count("/"):
            yield from ((node.module or alias.name).partition(".")[0] for alias in node.names)


def find_upward_imports(files):
    imports = {(path, unit) for path, source in files.items() for unit in list_imports(path, source)}
    return {(path, unit) for path, unit in imports if RANKS[unit] > RANKS[find_unit(path)]}


class Layers(unittest.TestCase):
    def setUp(self):
        self.files = sources.read_files()

    def test_every_module_has_a_layer(self):
        self.assertEqual(set(map(find_unit, self.files)), set(RANKS))

    def test_no_import_points_upwards(self):
        self.assertEqual(find_upward_imports(self.files), EXCEPTIONS)

    def test_every_kind_of_import_is_found(self):
        files = {
            "wire.py": "from . import errors, ui as tab",
            "host/__init__.py": "from ..ui.sidebar import describe",
            "host/lazy.py": "def f():\n    from .. import ui",
            "host/typed.py": "if TYPE_CHECKING:\n    from ..ui import sidebar",
            "host/inner/nested.py": "from ... import ui",
        }
        self.assertEqual(find_upward_imports({**files, "host/own.py": "from . import ui"}), {(path, "ui") for path in files})


class ReportedNames(unittest.TestCase):
    def test_exceptions_keep_their_released_modules(self):
        """ComfyUI reports an exception as module.Class."""
        names = [f"{cls.__module__}.{cls.__qualname__}" for cls in (uploads.Changed, values.Malformed, values.DistorchLiveObject)]
        self.assertEqual(names, ["comfyui.uploads.Changed", "comfyui.values.Malformed", "builtins.DistorchLiveObject"])
