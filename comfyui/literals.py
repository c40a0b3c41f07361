# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""Reads constants from ComfyUI's source, because a pack may have changed them before this pack was imported."""

from __future__ import annotations

import ast
import collections
import contextlib
import functools
import linecache
import sys
from typing import Any

UNKNOWN = object()  # the value of a name that the source computes, or assigns more than once

_LITERAL_NODES = (
    *(ast.Constant, ast.Tuple, ast.List, ast.Dict, ast.Set, ast.Load),
    *(ast.BinOp, ast.UnaryOp, ast.operator, ast.unaryop),
)


def find_literal(owner: Any, name: str) -> Any:
    """Returns the value that the source gives an attribute of a class or a Python module, or UNKNOWN."""
    scopes = [(c.__module__, f"{c.__qualname__}.") for c in owner.__mro__] if isinstance(owner, type) else []
    for module, prefix in scopes or [(owner.__name__, "")]:
        if not module.startswith("comfy.ldm"):
            break
        if prefix + name in (found := _read_file(getattr(sys.modules.get(module), "__file__", None) or "")):
            return found[prefix + name]
    return UNKNOWN


@functools.cache
def _read_file(file: str) -> dict[str, Any]:
    """Returns the variables of a file and of its classes, by their qualified names."""
    values: dict[str, Any] = {}
    stores: collections.Counter[str] = collections.Counter()

    def visit(node: ast.AST, prefix: str) -> None:
        if isinstance(node, (ast.Assign, ast.AnnAssign)) and node.value is not None:
            for target in node.targets if isinstance(node, ast.Assign) else [node.target]:
                if isinstance(target, ast.Name):
                    values[prefix + target.id] = _evaluate(node.value)
        elif isinstance(node, ast.Name) and isinstance(node.ctx, ast.Store):
            stores[prefix + node.id] += 1
        elif isinstance(node, ast.alias):
            stores[prefix + (node.asname or node.name)] += 1
        elif isinstance(node, ast.Global):
            stores.update(node.names)
        elif isinstance(node, (ast.ClassDef, ast.FunctionDef)):
            prefix += f"{node.name}."
        for child in ast.iter_child_nodes(node):
            visit(child, prefix)

    with contextlib.suppress(SyntaxError):  # an update of ComfyUI may be writing the file
        visit(ast.parse("".join(linecache.getlines(file))), "")
    return {name: values.get(name, UNKNOWN) if count == 1 else UNKNOWN for name, count in stores.items()}


def _evaluate(node: ast.expr) -> Any:
    """Returns the value of an expression without names and calls. An empty container is a cache, not a constant."""
    if not all(isinstance(part, _LITERAL_NODES) for part in ast.walk(node)):
        return UNKNOWN
    value = eval(compile(ast.Expression(node), "<constant>", "eval"), {})
    return UNKNOWN if value in ([], {}) else value
