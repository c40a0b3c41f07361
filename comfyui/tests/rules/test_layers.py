# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""The layers of the pack, which docs/contributing/architecture.md describes."""

import ast
import posixpath
import re
import string
import unittest

import sources

from comfyui.endpoint import uploads
from comfyui.host import values
from comfyui.lookahead.reasons import Reason

# Packages and root modules, the lowest layer first. A module may import its own layer and lower ones.
LAYERS = (
    "boundary confinement errors lru prestartup_script sentences wire",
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
    "lookahead",
    "checking",
    "farm ui page",
    "__init__ startup",
)
RANKS = {name: rank for rank, layer in enumerate(LAYERS) for name in layer.split()}

CORE = "lookahead/core"
VIEW = "lookahead/view"
# The core may import only these. None of them has I/O, threads, a clock or random numbers.
PURE_MODULES = set(
    "__future__ collections dataclasses enum functools hashlib itertools json math re statistics "
    "textwrap typing".split()
)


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


def walk_at_run_time(node):
    """Yields the nodes of a tree, except for the imports for type checking."""
    yield node
    if not (isinstance(node, ast.If) and ast.unparse(node.test) == "TYPE_CHECKING"):
        for child in ast.iter_child_nodes(node):
            yield from walk_at_run_time(child)


def resolve_imports(path, files, walk=ast.walk):
    """Yields the pack's files that a file imports, with those of their packages, and the names of outside modules.

    The pack's own __init__.py is left out, because ComfyUI needs it to import all nodes.
    """
    for node in walk(ast.parse(files[path])):
        if isinstance(node, ast.Import):
            yield from (alias.name for alias in node.names)
        elif isinstance(node, ast.ImportFrom) and not node.level:
            yield node.module
        elif isinstance(node, ast.ImportFrom):
            module = [*path.split("/")[: -node.level], *(node.module.split(".") if node.module else [])]
            stems = {"/".join(module[:count]) for count in range(1, len(module) + 1)}
            stems |= {"/".join([*module, alias.name]) for alias in node.names}
            yield from files.keys() & {stem + ending for stem in stems for ending in (".py", "/__init__.py")}


def find_outside_imports(folder, files):
    """Returns each outside module that a folder imports, also through other files, with the file that does so."""
    reached = [path for path in files if path.startswith(f"{folder}/")]
    outside = set()
    for path in reached:
        for name in resolve_imports(path, files, walk_at_run_time):
            if name not in files:
                outside.add((path, name.partition(".")[0]))
            elif name not in reached:
                reached.append(name)
    return outside


def list_multiple_assignments(source):
    """Returns the numbers of the lines that have the form a, b = x, y."""
    assignments = (node for node in ast.walk(ast.parse(source)) if isinstance(node, ast.Assign))
    return [node.lineno for node in assignments if {type(node.targets[0]), type(node.value)} == {ast.Tuple}]


class Layers(unittest.TestCase):
    def setUp(self):
        self.files = sources.read_files()

    def test_every_module_has_a_layer(self):
        self.assertEqual(set(map(find_unit, self.files)), set(RANKS))

    def test_no_import_points_upwards(self):
        self.assertEqual(find_upward_imports(self.files), set())

    def test_every_kind_of_import_is_found(self):
        files = {
            "wire.py": "from . import errors, ui as tab",
            "host/__init__.py": "from ..ui.sidebar import describe",
            "host/lazy.py": "def f():\n    from .. import ui",
            "host/typed.py": "if TYPE_CHECKING:\n    from ..ui import sidebar",
            "host/inner/nested.py": "from ... import ui",
        }
        self.assertEqual(
            find_upward_imports({**files, "host/own.py": "from . import ui"}), {(path, "ui") for path in files}
        )


class Lookahead(unittest.TestCase):
    maxDiff = None

    def setUp(self):
        self.files = sources.read_files()
        self.own_files = {path: source for path, source in self.files.items() if path.startswith("lookahead/")}

    def test_the_core_is_pure(self):
        imports = find_outside_imports(CORE, self.files) | find_outside_imports(VIEW, self.files)
        impure = {(path, name) for path, name in imports if name not in PURE_MODULES}
        self.assertEqual(impure, set(), "do this in the driver, and give the core an event with the result")

    def test_an_indirect_import_is_found(self):
        files = {
            "core/a.py": "from ..plans import b\nif TYPE_CHECKING:\n    from ..plans import unused",
            "plans/__init__.py": "import time",
            "plans/b.py": "def f():\n    from .c import d",
            "plans/c.py": "from os.path import join",
            "plans/unused.py": "import torch",
        }
        self.assertEqual(find_outside_imports("core", files), {("plans/__init__.py", "time"), ("plans/c.py", "os")})

    def test_each_folder_imports_only_earlier_ones(self):
        names = re.findall(r"(?m)^    (\w+)  ", self.files["lookahead/__init__.py"])
        ranks = {f"lookahead/{name}": rank for rank, name in enumerate(names)}

        def find_folder(path):
            return "/".join(posixpath.dirname(path).split("/")[:2])

        self.assertEqual(set(map(find_folder, self.own_files)), {"lookahead", *ranks})

        def rank(path):
            """installation.py is above all folders. The other files beside it import none of them at run time."""
            return len(ranks) if path == "lookahead/installation.py" else ranks.get(find_folder(path), -1)

        importers = (path for path in self.own_files if path != "lookahead/state.py")
        imports = {(path, name) for path in importers for name in resolve_imports(path, self.files)}
        self.assertEqual({(path, name) for path, name in imports if rank(name) > rank(path)}, set())

    def test_each_reason_is_used_with_its_fields(self):
        """A missing field would raise an error only in the rare situation that has this reason."""
        used = set()
        for path, source in self.own_files.items():
            nodes = list(ast.walk(ast.parse(source)))
            calls = {node.func: node for node in nodes if isinstance(node, ast.Call)}
            for node in nodes:
                if isinstance(node, ast.Attribute) and isinstance(node.value, ast.Name) and node.value.id == "Reason":
                    used.add(Reason[node.attr])
                    fields = {field for _, field, _, _ in string.Formatter().parse(Reason[node.attr].value) if field}
                    given = {keyword.arg for keyword in calls[node].keywords} if node in calls else set()
                    self.assertEqual(given, fields, f"{path}:{node.lineno}")
        self.assertEqual(set(Reason) - used, set())

    def test_each_line_has_one_assignment(self):
        self.assertEqual(list_multiple_assignments("a, b = pair\npair = x, y\na, b = x, y"), [3])
        lines = [f"{path}:{line}" for path, text in self.own_files.items() for line in list_multiple_assignments(text)]
        self.assertEqual(lines, [])


class ReportedNames(unittest.TestCase):
    def test_exceptions_keep_their_released_modules(self):
        """ComfyUI reports an exception as module.Class."""
        names = [
            f"{cls.__module__}.{cls.__qualname__}"
            for cls in (uploads.Changed, values.Malformed, values.DistorchLiveObject)
        ]
        self.assertEqual(names, ["comfyui.uploads.Changed", "comfyui.values.Malformed", "builtins.DistorchLiveObject"])
