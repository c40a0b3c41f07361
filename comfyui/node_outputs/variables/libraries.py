# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""Tells a library's settings and functions, which a pack may change, from the library's own bookkeeping.

The library assigns only a caller's argument to a setting. A setting also has a literal default, or a pack assigns it.
Other variables differ between processes without any pack, as a flag of a lazy initialisation or a cache's path does.
"""

from __future__ import annotations

import ast
import collections
import contextlib
import functools
import linecache
import sys
import types
from collections.abc import Iterator
from typing import Any, NamedTuple

from ...comfy_internals.host import literals, provenance
from . import content, labels

CODE_TYPES = (types.FunctionType, types.BuiltinFunctionType, staticmethod, classmethod, type)
MAX_TABLE_ENTRIES = 256  # A larger table is data, such as a vocabulary.

Function = ast.FunctionDef | ast.AsyncFunctionDef


class _Source(NamedTuple):
    literal: set[str]  # The qualified names of the variables that have a literal default.
    managed: set[str]  # The plain names of the variables to which the library assigns its own values.


def is_reported(value: Any, modules: labels.Modules) -> bool:
    """Returns whether a library's variable is code, or could be a setting. It does not read the library's source."""
    return issubclass(type(value), CODE_TYPES) or _is_plain(value) or modules.is_pack_object(value)


def is_state(owner: Any, name: str, modules: labels.Modules) -> bool:
    """Returns whether a library's variable must be equal in both processes. owner is a labels.Namespace or a class."""
    value = labels.read(owner, name)
    if modules.is_pack_object(value) or modules.is_pack_file(provenance.find_file(value)):
        return True
    prefix = ""
    if issubclass(type(owner), type):
        cls = next((each for each in owner.__mro__ if name in vars(each)), owner)
        prefix = f"{cls.__qualname__}."
        owner = sys.modules.get(cls.__module__)
    source = _read_source(str(labels.read(owner, "__file__")))
    is_fixed = callable(value) or issubclass(type(value), CODE_TYPES) or prefix + name in source.literal
    return name not in source.managed and (is_fixed or modules.is_assigned_by_pack(name))


def _is_plain(value: Any) -> bool:
    """Returns whether a value is a scalar, or a small table of scalars."""
    if type(value) not in (dict, list, set, tuple):
        return type(value) in content.SCALARS
    if len(value) > MAX_TABLE_ENTRIES:
        return False
    return content.SCALARS.issuperset(map(type, list(value.values() if type(value) is dict else value)))


@functools.cache
def _read_source(file: str) -> _Source:
    """It is slow, so call it only for a variable that differs or has changed."""
    tree = ast.Module([], [])
    with contextlib.suppress(SyntaxError, ValueError):  # A compiled module has no source.
        tree = ast.parse("".join(linecache.getlines(file))) if file.endswith(".py") else tree
    defaults = collections.defaultdict(list)
    for name, value in _find_defaults(tree, ""):
        defaults[name].append(value)
    functions = (node for node in ast.walk(tree) if isinstance(node, Function))
    literal = {name for name, values in defaults.items() if len(values) == 1 and values[0] is not literals.UNKNOWN}
    return _Source(literal, {name for function in functions for name in _find_own_writes(function)})


def _find_defaults(scope: ast.AST, prefix: str, is_conditional: bool = False) -> Iterator[tuple[str, Any]]:
    """Yields each assignment outside functions. One in a branch may depend on the PC, so its value is unknown."""
    for node in ast.iter_child_nodes(scope):
        if isinstance(node, ast.ClassDef):
            yield from _find_defaults(node, f"{prefix}{node.name}.")
        elif isinstance(node, (ast.Assign, ast.AnnAssign)) and node.value is not None:
            value = literals.UNKNOWN if is_conditional else literals.evaluate(node.value)
            targets = node.targets if isinstance(node, ast.Assign) else [node.target]
            yield from ((prefix + target.id, value) for target in targets if isinstance(target, ast.Name))
        elif not isinstance(node, (ast.expr, Function)):
            yield from _find_defaults(node, prefix, is_conditional=True)


def _find_own_writes(function: Function) -> Iterator[str]:
    """Yields the global variables and class attributes to which a function assigns other values than its arguments."""
    nodes = list(ast.walk(function))
    arguments = {node.arg for node in nodes if isinstance(node, ast.arg)} - {"self", "cls"}
    declared = {name for node in nodes if isinstance(node, ast.Global) for name in node.names}
    set_by_caller = {
        target
        for node in nodes
        if isinstance(node, ast.Assign) and any(getattr(each, "id", "") in arguments for each in ast.walk(node.value))
        for target in node.targets
    }
    for node in nodes:
        if isinstance(getattr(node, "ctx", None), (ast.Store, ast.Del)) and node not in set_by_caller:
            target = node.value if isinstance(node, ast.Subscript) else node
            if isinstance(target, ast.Name) and (target is not node or target.id in declared):
                yield target.id
            elif isinstance(target, ast.Attribute) and getattr(target.value, "id", "") != "self":
                yield target.attr
