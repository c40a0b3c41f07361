# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""The layers of the pack, which docs/contributing/architecture.md describes."""

import ast
import re
import unittest

import sources

from comfyui.endpoint import uploads
from comfyui.host import values

# Packages and root modules, the lowest layer first. A module may import its own layer and lower ones.
LAYERS = (
    "boundary confinement errors runtime wire",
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


def find_state_units(source):
    """Returns the package or root module that defines the class of each object of runtime.py."""
    nodes = list(ast.walk(ast.parse(source)))
    units = {alias.name: n.module.partition(".")[0] for n in nodes if isinstance(n, ast.ImportFrom) and n.level for alias in n.names}
    return {n.target.id: units.get(n.annotation.id, "runtime") for n in nodes if isinstance(n, ast.AnnAssign)}


def find_upward_imports(files):
    """runtime.py names classes of all layers for type checking. Each counts as an import of the modules that use its object."""
    state_units = find_state_units(files.get("runtime.py", ""))
    found = set()
    for path in files.keys() - {"runtime.py"}:
        used = [unit for name, unit in state_units.items() if re.search(rf"runtime\.{name}\b", files[path])]
        found |= {(path, unit) for unit in (*list_imports(path, files[path]), *used) if RANKS[unit] > RANKS[find_unit(path)]}
    return found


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

    def test_state_belongs_to_the_layer_of_its_class(self):
        files = {"runtime.py": "from .ui.sidebar import Tab\ntab: Tab", "wire.py": "runtime.tab.show()", "page.py": "runtime.tab.show()"}
        self.assertEqual(find_upward_imports(files), {("wire.py", "ui")})


class ReportedNames(unittest.TestCase):
    def test_exceptions_keep_their_released_modules(self):
        """ComfyUI reports an exception as module.Class."""
        names = [f"{cls.__module__}.{cls.__qualname__}" for cls in (uploads.Changed, values.Malformed, values.DistorchLiveObject)]
        self.assertEqual(names, ["comfyui.uploads.Changed", "comfyui.values.Malformed", "builtins.DistorchLiveObject"])
