# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""Reads constants from ComfyUI's source, because a pack may have changed them before this pack was imported."""

from __future__ import annotations

import ast
import collections
import contextlib
import functools
import linecache
import operator
import sys
from collections.abc import Callable
from typing import Any

UNKNOWN = object()  # the value of a name that the source computes, or assigns more than once

_CONTAINERS: dict[type, Callable[..., Any]] = {ast.Tuple: tuple, ast.List: list, ast.Set: set}
_OPERATORS: dict[type, Callable[..., Any]] = {
    ast.Add: operator.add, ast.Sub: operator.sub, ast.Mult: operator.mul, ast.Div: operator.truediv,
    ast.FloorDiv: operator.floordiv, ast.Mod: operator.mod, ast.Pow: operator.pow,
    ast.LShift: operator.lshift, ast.RShift: operator.rshift,
    ast.BitOr: operator.or_, ast.BitAnd: operator.and_, ast.BitXor: operator.xor,
    ast.UAdd: operator.pos, ast.USub: operator.neg, ast.Invert: operator.invert, ast.Not: operator.not_,
}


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
                    values[prefix + target.id] = evaluate(node.value)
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


def evaluate(node: ast.expr) -> Any:
    """Returns the value of an expression without names and calls. An empty container is a cache, not a constant."""
    try:
        value = _compute(node)
    except (ArithmeticError, KeyError, TypeError, ValueError):
        return UNKNOWN
    return UNKNOWN if value in ([], {}) else value


def _compute(node: ast.expr | None) -> Any:
    """Extends ast.literal_eval by arithmetic, such as 2**30 or 1 / 3."""
    if isinstance(node, ast.Constant):
        return node.value
    if isinstance(node, ast.UnaryOp):
        return _OPERATORS[type(node.op)](_compute(node.operand))
    if isinstance(node, ast.BinOp):
        return _OPERATORS[type(node.op)](_compute(node.left), _compute(node.right))
    if isinstance(node, (ast.Tuple, ast.List, ast.Set)):
        return _CONTAINERS[type(node)](map(_compute, node.elts))
    if isinstance(node, ast.Dict):
        return dict(zip(map(_compute, node.keys), map(_compute, node.values)))
    raise ValueError("the expression is not a constant")
