# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""Each layer declares its state in its state.py, and startup.py creates it. No other module or class holds any."""

from __future__ import annotations

import ast
import re
import unittest
from collections.abc import Container, Iterator
from unittest import mock

import sources

from comfyui import startup

# The variables that stay in their modules, by reason.
EXCEPTIONS = {
    "it belongs to the call that one thread or task is running": (
        "workers/confinement/audit.py:_latest",
        "split_model/deferred/prefetch.py:_thread",
        "comfy_internals/host/call_cache.py:_HANDLER",
        "split_model/forwards/model_calls.py:_scheduling",
        "split_model/forwards/outcome.py:_COLLECTED",
        "gain/timing.py:_RUNNING",
        "executor/driver/remote_loras.py:_IS_LOADING",
        "workers/running/adapter.py:_own_flight",
        "executor/counting.py:_COUNTER",
        "shared_forward/tokens.py:_ACTIVE",
        "split_model/models/vae_batches.py:_thread",
        "split_model/recording/api.py:recorder.thread.recorder",
        "split_model/recording/loading.py:_thread",
        "split_model/recording/pack_weights.py:_thread",
        "split_model/recording/recorder.py:thread",
    ),
    "it only memoises a function for which functools.cache does not fit": (
        "split_model/recording/graph.py:_recent",
        "split_model/recording/recorder.py:chosen",
        "cluster/same.py:_known",
        "node_outputs/outputs/replaced_code.py:_searches",
    ),
    "it is filled once, before the other modules can be imported": ("comfy_internals/boundary/__init__.py:notices",),
    "it stays empty if the pack is turned off": (
        "__init__.py:NODE_CLASS_MAPPINGS",
        "__init__.py:NODE_DISPLAY_NAME_MAPPINGS",
    ),
    "the recorder uses only its order or identity": (
        "split_model/recording/recorder.py:_positions",
        "split_model/recording/recorder.py:OUTSIDE",
    ),
    "it is the time of ComfyUI's start": ("workers/planning/sources.py:START_TIME",),
}
# The calls that may make a constant. The result of any other call counts as state.
CONSTANT_CALLS = re.compile(
    r"bytes|frozenset|getattr|object|property|staticmethod|tuple|(typing\.)?TypeVar|(dataclasses\.)?field|enum\.auto"
    r"|c_void_p|logging\.getLogger|operator\.attrgetter|os\.path\.\w+|re\.compile|struct\.Struct|torch\.device"
    r"|AnyType|Candidates|ChildStatus|Imports|Loaded|Origin|Permissions|Plan|Settings|Work|Host|failures\.Failure"
    r"|Button|Gain|JobPlan|JsonFile|PackQuestion|Policy|Refusal|Reason\.\w+|Scope"
)
MUTATORS = {"add", "append", "clear", "discard", "extend", "insert", "pop", "popitem", "remove", "setdefault", "update"}


def list_assignments(scope: ast.AST) -> Iterator[tuple[str, ast.expr]]:
    """Yields the variables of a module and of its classes, with their values."""
    for node in ast.iter_child_nodes(scope):
        if isinstance(node, (ast.Assign, ast.AnnAssign)) and node.value:
            for target in node.targets if isinstance(node, ast.Assign) else [node.target]:
                if not isinstance(target, ast.Attribute):
                    yield ast.unparse(target), node.value
        elif not isinstance(node, (ast.FunctionDef, ast.AsyncFunctionDef)):
            yield from list_assignments(node)


def is_stateful(value: ast.expr) -> bool:
    if isinstance(value, ast.Call):
        return not CONSTANT_CALLS.fullmatch(ast.unparse(value.func))
    return ast.unparse(value) in ("{}", "[]")


def list_changed(function: ast.AST) -> Iterator[str]:
    """Yields the attributes that a function assigns, and the methods by which it changes containers."""
    for node in ast.walk(function):
        if isinstance(node, ast.Attribute) and not isinstance(node.ctx, ast.Load):
            yield ast.unparse(node)
        elif isinstance(node, ast.Subscript) and not isinstance(node.ctx, ast.Load):
            yield f"{ast.unparse(node.value)}.__setitem__"
        elif isinstance(node, ast.Attribute) and node.attr in MUTATORS:
            yield ast.unparse(node)


def find_state(source: str, modules: Container[str] = ()) -> set[str]:
    """Returns the variables of modules and classes in which a source file keeps state.

    modules are the names of the modules in its package. Their functions may have the names of a container's methods.
    """
    tree = ast.parse(source)
    nodes = list(ast.walk(tree))
    found = {name for name, value in list_assignments(tree) if is_stateful(value)}
    found |= {name for node in nodes if isinstance(node, ast.Global) for name in node.names}
    for node in tree.body:
        if (
            isinstance(node, ast.Assign)
            and isinstance(node.targets[0], ast.Tuple)
            and isinstance(node.value, ast.Tuple)
        ):
            found |= {
                ast.unparse(name) for name, value in zip(node.targets[0].elts, node.value.elts) if is_stateful(value)
            }
    outside_classes = ast.Module([node for node in tree.body if not isinstance(node, ast.ClassDef)], [])
    shared = {name for name, _ in list_assignments(outside_classes)} | {
        n.name for n in tree.body if isinstance(n, ast.ClassDef)
    }
    shared |= {
        a.asname or a.name for node in nodes if isinstance(node, ast.ImportFrom) and node.level for a in node.names
    }
    for function in (node for node in nodes if isinstance(node, (ast.FunctionDef, ast.AsyncFunctionDef))):
        for changed in list_changed(function):
            owner, *path = changed.split(".")
            is_declared = owner in found or owner.endswith("_state") and len(path) > 1
            is_function = owner in modules and ".".join(path) in MUTATORS
            if owner in shared and not is_declared and not is_function:
                found.add(changed)
    return found


def list_declared() -> list[tuple[str, str]]:
    """Returns each declared object: the name of its state.py in startup.py, and its own name."""
    aliases = [file.split("/")[-2] + "_state" for file in sources.read_files() if sources.is_declaration(file)]
    return [(alias, name) for alias in aliases for name in getattr(startup, alias).__annotations__]


class State(unittest.TestCase):
    maxDiff = None

    def test_only_the_start_creates_state(self) -> None:
        found = set()
        for file, source in sources.read_files().items():
            pattern = f"{file.partition('/')[0]}/**/*.py" if "/" in file else "*.py"
            modules = {path.stem for path in sources.PACK.glob(pattern)}
            found |= {f"{file}:{name}" for name in find_state(source, modules)}
        allowed = {name for names in EXCEPTIONS.values() for name in names}
        allowed |= {f"startup.py:{alias}.{name}" for alias, name in list_declared()}
        self.assertEqual(found, allowed, "keep state in an object, and pass that or declare it in its layer's state.py")

    def test_each_kind_of_state_is_found(self) -> None:
        for source, expected in (
            ("_lock = threading.Lock()", {"_lock"}),
            ("_lock, LIMIT = threading.Lock(), 3", {"_lock"}),
            ("if WINDOWS:\n KNOWN: dict = {}", {"KNOWN"}),
            ("class Node:\n outputs = []", {"outputs"}),
            ("class Node:\n def run(self): Node.runs += 1", {"Node.runs"}),
            ("count = 0\ndef add():\n global count", {"count"}),
            ("SIZES = {'a': 1}\ndef add(): SIZES['b'] = 2", {"SIZES.__setitem__"}),
            ("SIZES = [1]\ndef add(): SIZES.append(2)", {"SIZES.append"}),
            ("from . import state as a_state\ndef reset(): a_state.cluster = None", {"a_state.cluster"}),
            ("from . import state as a_state\ndef reset(): a_state.cluster.last_image = None", set()),
            ("SIZES = {'a': 1}\nNAME = re.compile('a')\ndef read(): found = {}", set()),
        ):
            with self.subTest(source):
                self.assertEqual(find_state(source), expected)

    def test_one_module_looks_up_the_server(self) -> None:
        lookup = re.compile(r"PromptServer\b.*\binstance")
        self.assertEqual(
            [file for file, source in sources.read_files().items() if lookup.search(source)],
            ["comfy_internals/host/running_prompt.py"],
        )

    def test_loading_the_pack_again_keeps_the_state(self) -> None:
        before = {(alias, name): getattr(getattr(startup, alias), name) for alias, name in list_declared()}
        with mock.patch.multiple(
            startup, cfg_split=mock.DEFAULT, console=mock.DEFAULT, heap=mock.DEFAULT, interrupt=mock.DEFAULT
        ):
            startup.start()
        for (alias, name), value in before.items():
            self.assertIs(getattr(getattr(startup, alias), name), value, name)
