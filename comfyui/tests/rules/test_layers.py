# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""The layers of the pack, which docs/contributing/architecture.md describes."""

import ast
import string
import unittest

import sources

from comfyui.cluster.endpoint import uploads
from comfyui.comfy_internals.host import values
from comfyui.scheduler.reasons import Reason

# Folders and root modules, the lowest layer first. Each imports only earlier rows, so they have no import circle.
LAYERS = (
    "errors lru prestartup_script sentences wire",
    "prompts",
    "comfy_internals",
    "cluster",
    "gain setup",
    "split_model",
    "nodes",
    "scheduler",
    "node_outputs",
    "shared_forward",
    "workers",
    "executor lookahead",  # lookahead has only a worker's entry point, whose path users have stored.
    "checks",
    "farm sidebar",
    "startup",
    "__init__",
)
RANKS = {name: rank for rank, layer in enumerate(LAYERS) for name in layer.split()}
# The order within a folder. A part may also import its own row. * stands for all parts that are not named.
INNER_LAYERS = {
    "comfy_internals": ("* boundary", "host"),
    "split_model": (
        "* refuse",
        "forwards",
        "recording",
        "handwritten bypass inside lora remote",
        "weights",
        "sampling",
        "deferred",
        "models patcher",
    ),
    "scheduler": ("*", "view"),
    "node_outputs": ("* calls", "variables", "outputs", "user_prompt"),
    "workers": ("__init__ confinement", "protocol", "*", "child"),
    "executor": ("__init__ driver", "*", "installation", "state"),
}
JOB_FOLDERS = ("scheduler/", "node_outputs/", "shared_forward/", "workers/")
MAX_CIRCLE_FILES = 2

CORE = "scheduler"
# The core may import only these. None of them has I/O, threads, a clock or random numbers.
PURE_MODULES = set(
    "__future__ collections dataclasses enum functools hashlib itertools json math re statistics "
    "textwrap typing".split()
)


def find_unit(path):
    """Returns the package or root module of a path within the pack."""
    return path.partition("/")[0].removesuffix(".py")


def list_imports(path, files):
    """Yields the pack's files from which a file takes names, also in functions and for type checking.

    Only relative imports count, because ComfyUI names the pack after its folder. test_rules.py refuses absolute ones.
    """
    for node in ast.walk(ast.parse(files[path])):
        if isinstance(node, ast.ImportFrom) and node.level:
            module = [*path.split("/")[: -node.level], *(node.module.split(".") if node.module else [])]
            for alias in node.names:
                stems = ("/".join([*module, alias.name]), "/".join(module))
                names = (stem + ending for stem in stems for ending in (".py", "/__init__.py"))
                yield next((name for name in names if name in files), "__init__.py")


def read_imports(files):
    return {path: set(list_imports(path, files)) for path in files}


def rank_within_folder(path):
    folder, _, rest = path.partition("/")
    ranks = {name: rank for rank, layer in enumerate(INNER_LAYERS.get(folder, ["*"])) for name in layer.split()}
    return ranks.get(find_unit(rest), ranks["*"])


def may_import(path, imported):
    if find_unit(path) == find_unit(imported):
        return rank_within_folder(imported) <= rank_within_folder(path)
    return RANKS[find_unit(imported)] < RANKS[find_unit(path)]


def find_upward_imports(imports):
    return {(path, name) for path, names in imports.items() for name in names if not may_import(path, name)}


def find_reachable(path, imports):
    """Returns the files that a file imports, directly or through other files."""
    reached = set()
    pending = [path]
    while pending:
        found = imports[pending.pop()] - reached
        reached |= found
        pending += found
    return reached


def find_circles(imports):
    """Returns the strongly connected components of the imports, without single files."""
    reached = {path: find_reachable(path, imports) for path in imports}
    circles = {frozenset(name for name in names if path in reached[name]) for path, names in reached.items()}
    return circles - {frozenset()}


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
    maxDiff = None

    @classmethod
    def setUpClass(cls):
        cls.imports = read_imports(sources.read_files())

    def test_every_module_has_a_layer(self):
        self.assertEqual(set(map(find_unit, self.imports)), set(RANKS))

    def test_no_import_points_upwards(self):
        self.assertEqual(find_upward_imports(self.imports), set())

    def test_jobs_never_import_split_models(self):
        paths = (path for path in self.imports if path.startswith(JOB_FOLDERS))
        reached = {path: set(map(find_unit, find_reachable(path, self.imports))) for path in paths}
        self.assertEqual([path for path, units in reached.items() if "split_model" in units], [])

    def test_no_circle_has_more_than_two_files(self):
        """The imports of a state.py do not count. It has no code, and names the classes of its own users."""
        imports = {path: set() if sources.is_declaration(path) else names for path, names in self.imports.items()}
        self.assertEqual([sorted(files) for files in find_circles(imports) if len(files) > MAX_CIRCLE_FILES], [])

    def test_a_circle_is_found(self):
        imports = {"a": {"b"}, "b": {"c"}, "c": {"a", "d"}, "d": set(), "e": {"a"}}
        self.assertEqual(find_circles(imports), {frozenset("abc")})

    def test_every_kind_of_import_is_found(self):
        files = {
            "wire.py": "from . import sidebar as tab",
            "lru.py": "from . import wire",
            "cluster/__init__.py": "from ..sidebar.tab import describe",
            "cluster/lazy.py": "def f():\n    from .. import sidebar",
            "cluster/typed.py": "if TYPE_CHECKING:\n    from ..sidebar import tab",
            "cluster/inner/nested.py": "from ... import sidebar",
            "scheduler/pool.py": "from .view import rows",
        }
        allowed = {"sidebar/__init__.py": "", "sidebar/tab.py": "from .. import wire", "scheduler/view/rows.py": ""}
        self.assertEqual({path for path, _ in find_upward_imports(read_imports(files | allowed))}, set(files))


class Jobs(unittest.TestCase):
    maxDiff = None

    def setUp(self):
        self.files = sources.read_files()
        folders = (*JOB_FOLDERS, "executor/", "lookahead/")
        paths = (path for path in self.files if path.startswith(folders) and "/confinement/" not in path)
        self.own_files = {path: self.files[path] for path in paths}

    def test_the_core_is_pure(self):
        imports = find_outside_imports(CORE, self.files)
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
