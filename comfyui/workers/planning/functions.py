# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""Divides ComfyUI's source files into functions, so that two versions can be compared function by function.

The digests cover source text, because bytecode and syntax trees differ between versions of Python.
"""

from __future__ import annotations

import ast
import functools
import hashlib
from collections.abc import Iterable, Iterator
from typing import NamedTuple

from . import sources

DEFINITIONS = (ast.FunctionDef, ast.AsyncFunctionDef)


class Function(NamedTuple):
    """A function or a method with all that is nested in it, or another statement, which may hold a lambda."""

    name: str
    digest: str
    lines: range


class Executed(NamedTuple):
    """The lines of one function that a guest has executed for a node."""

    file: str
    name: str
    digest: str
    lines: list[int]

    def is_as_here(self) -> bool:
        return any(own.digest == self.digest for own in list_own(self.file))


def digest_text(text: bytes) -> str:
    return hashlib.sha256(text).hexdigest()[:16]


@functools.cache
def digest_files() -> dict[str, str]:
    """Returns the digest of each Python file of this process's ComfyUI."""
    return {name: digest_text(text) for name, text in sources.read_comfyui().python_files.items()}


@functools.lru_cache(1 << 10)
def list_own(file: str) -> list[Function]:
    """Returns the functions in a file of this process's ComfyUI, or none if it lacks that file."""
    return split(sources.read_comfyui().python_files.get(file, b""))


def split(source: bytes) -> list[Function]:
    """A function's digest also covers the constants and imports of its file that it names."""
    lines = source.splitlines()
    try:
        statements = list(_list_statements(ast.parse(source).body, ""))
    except (SyntaxError, ValueError):  # This Python cannot import that file either.
        return []

    def read(statement: ast.stmt) -> bytes:
        return b"\n".join(lines[number - 1] for number in _find_lines(statement))

    bindings: dict[str, list[bytes]] = {}
    for _, statement in statements:
        for name in () if isinstance(statement, DEFINITIONS) else set(_list_bound(statement)):
            bindings.setdefault(name, []).append(read(statement))
    found = []
    for prefix, statement in statements:
        name = prefix + (statement.name if isinstance(statement, DEFINITIONS) else "a statement")
        used = (text for each in sorted(set(_list_named(statement))) for text in bindings.get(each, ()))
        digest = digest_text(b"\0".join([name.encode(), read(statement), *used]))
        found.append(Function(name, digest, _find_lines(statement)))
    return found


def _list_statements(body: Iterable[ast.stmt], prefix: str) -> Iterator[tuple[str, ast.stmt]]:
    for statement in body:
        if isinstance(statement, ast.ClassDef):
            yield from _list_statements(statement.body, f"{prefix}{statement.name}.")
        else:
            yield prefix, statement


def _find_lines(statement: ast.stmt) -> range:
    first = min(each.lineno for each in [statement, *getattr(statement, "decorator_list", ())])
    return range(first, (statement.end_lineno or first) + 1)


def _list_bound(statement: ast.stmt) -> Iterator[str]:
    for node in ast.walk(statement):
        if isinstance(node, ast.Name) and isinstance(node.ctx, ast.Store):
            yield node.id
        elif isinstance(node, ast.alias):
            yield node.asname or node.name


def _list_named(statement: ast.stmt) -> Iterator[str]:
    for node in ast.walk(statement):
        if isinstance(node, ast.Name):
            yield node.id
        elif isinstance(node, ast.Attribute):
            yield node.attr
