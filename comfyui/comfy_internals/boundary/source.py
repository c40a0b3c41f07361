# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""Finds entries of the table in a module's source text, without running it."""

from __future__ import annotations

import ast
import functools
import re
from collections.abc import Iterator

from .entry import Entry, format_signature

_FUNCTIONS = (ast.FunctionDef, ast.AsyncFunctionDef)


def is_mentioned(entry: Entry, text: str) -> bool:
    """Returns whether source code uses an attribute, directly or through a string."""
    return re.search(rf"""[."']{entry.path[-1]}\b""", text) is not None


def find_signature(entry: Entry, text: str) -> str | None:
    """Returns the argument of Entry.compare. Raises SyntaxError."""
    if entry.is_attribute:
        return "" if is_mentioned(entry, text) else None
    if entry.name.startswith("comfy.cli_args.args."):  # argparse names each attribute after its flag.
        return "" if re.search(f'"--{entry.path[-1].replace("_", "[-_]")}"', text) else None
    node: ast.AST | None = _parse(text)
    for name in entry.path:
        node = node and dict(_list_definitions(node)).get(name)
    if isinstance(node, _FUNCTIONS):
        return format_signature(_list_parameters(node.args), isinstance(node, ast.AsyncFunctionDef))
    return None if node is None else ""


@functools.lru_cache(1)
def _parse(text: str) -> ast.Module:
    return ast.parse(text)


def _list_definitions(scope: ast.AST) -> Iterator[tuple[str, ast.AST]]:
    """Yields the names that a module or class defines, also under conditions, with their nodes."""
    for node in ast.iter_child_nodes(scope):
        if isinstance(node, (*_FUNCTIONS, ast.ClassDef)):
            yield node.name, node
        elif isinstance(node, ast.alias):
            yield node.asname or node.name, node
        elif isinstance(node, ast.Name) and isinstance(node.ctx, ast.Store):
            yield node.id, node
        else:
            yield from _list_definitions(node)


def _list_parameters(arguments: ast.arguments) -> list[str]:
    """Returns the parameters in the notation of format_signature."""
    positional = arguments.posonlyargs + arguments.args
    required_count = len(positional) - len(arguments.defaults)
    parameters = [parameter.arg + "=" * (index >= required_count) for index, parameter in enumerate(positional)]
    if arguments.vararg:
        parameters.append(f"*{arguments.vararg.arg}")
    for parameter, default in zip(arguments.kwonlyargs, arguments.kw_defaults):
        parameters.append(parameter.arg + "=" * (default is not None))
    if arguments.kwarg:
        parameters.append(f"*{arguments.kwarg.arg}")
    return parameters
