# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""Tells which nodes may receive a model without ending its keys. A review holds only for the source that was read."""

from __future__ import annotations

import functools
import hashlib
import json
import os
import sys
import time
import types
from collections.abc import Container
from typing import Any, NamedTuple

import nodes

from ...host import provenance, speed

FILE = os.path.join(os.path.dirname(os.path.abspath(__file__)), "reviewed_nodes.json")
START_TIME = time.time()  # ComfyUI imports this file together with the other packs.
OWN_ORIGINS = (provenance.COMFYUI, provenance.COMFYUI_NODES, provenance.DISTORCH)
TRAINING_FILES = ("nodes_train.py",)  # The nodes of these files of comfy_extras write into weights.
WRITING_FILES = (*TRAINING_FILES, "nodes_multigpu.py")  # Those of the last one move weights between devices.


class Review(NamedTuple):
    nodes: frozenset[str]  # They write into no weight and no shared module.
    functions: frozenset[str]  # The qualified names of the functions and classes that have no hidden state.
    wrappers: frozenset[str]  # The names in the source of functions that only call the one of ComfyUI that they wrap.
    passive_inputs: frozenset[str]  # The nodes pass no model to the objects in these inputs.
    helper_nodes: frozenset[str]  # They pass models to these nodes of other packs, if those are installed.
    files: tuple[tuple[str, str], ...]  # The path within the pack, and the digest.


@functools.cache
def read() -> list[Review]:
    with open(FILE, encoding="utf-8") as file:
        packs = json.load(file)["packs"].values()
    return [_parse(review) for pack in packs for review in pack["reviews"]]


def _parse(review: dict[str, Any]) -> Review:
    names = {field: frozenset(review.get(field, ())) for field in Review._fields if field != "files"}
    return Review(**names, files=tuple(review["files"].items()))


def list_passive_inputs(name: str) -> set[str]:
    return {key for review in read() if name in review.nodes for key in review.passive_inputs}


def is_known_node(name: str, cls: Any, excluded_files: Container[str] = WRITING_FILES) -> bool:
    """Returns whether a node class is ComfyUI's, distorch's or reviewed, and no other pack has replaced its function."""
    function = getattr(cls, "execute" if hasattr(cls, "define_schema") else getattr(cls, "FUNCTION", ""), None)
    layers = [layer for layer in provenance.unwrap(function) if provenance.find_origin(layer) != provenance.TORCH]
    if not layers:
        return False
    foreign = [code for code in (*cls.__mro__, *layers) if is_of_pack(code)]
    if not foreign:
        is_own = all(provenance.find_origin(layer) in OWN_ORIGINS for layer in layers)
        return is_own and os.path.basename(provenance.find_file(layers[-1])) not in excluded_files
    # A base class may only declare inputs, and the file of a class is unknown if its pack has unloaded its module.
    files = set(map(provenance.find_file, filter(is_of_pack, (cls, *layers)))) - {""}
    matching = (review for review in read() if name in review.nodes and all(_covers(review, file) for file in files))
    return bool(files) and any(map(_has_known_helpers, matching))


def _has_known_helpers(review: Review) -> bool:
    installed = review.helper_nodes & nodes.NODE_CLASS_MAPPINGS.keys()
    return all(is_known_node(name, nodes.NODE_CLASS_MAPPINGS[name]) for name in installed)


def is_of_pack(code: Any) -> bool:
    """Returns whether another pack has defined a function or a class."""
    if isinstance(code, type) and code.__module__.startswith(("comfy_api.", "comfy_execution.")):
        return False
    is_unloaded = isinstance(code, type) and code.__module__ not in sys.modules and code.__dictoffset__ != 0
    return is_unloaded or provenance.find_origin(code) == provenance.PACK


def is_known_code(code: Any) -> bool:
    """Returns whether a function or a class is ComfyUI's, distorch's or reviewed."""
    if provenance.find_origin(code) in OWN_ORIGINS:
        return True
    if speed.kernel_name(code) or speed.override_name(code):  # The cluster replaces these by its own kernels.
        return True
    file = provenance.find_file(code)
    return any(code.__qualname__ in review.functions and _covers(review, file) for review in read())


def remove_wrappers(code: Any) -> Any:
    """Returns a function without the reviewed wrappers that packs install when they are imported."""
    while isinstance(code, types.FunctionType) and "__wrapped__" in vars(code) and is_of_pack(code):
        name = code.__code__.co_name
        if not any(name in review.wrappers and _covers(review, code.__code__.co_filename) for review in read()):
            break
        code = vars(code)["__wrapped__"]
    return code


@functools.lru_cache(1 << 10)
def _covers(review: Review, file: str) -> bool:
    """Returns whether a file is one of a review's, and all these have the reviewed content."""
    path = file.replace(os.sep, "/")
    folders = {path.removesuffix(name) for name, _ in review.files if path.endswith(f"/{name}")}
    return any(all(_digest_file(folder + name) == digest for name, digest in review.files) for folder in folders)


def _digest_file(path: str) -> str:
    """Returns "" for a file that has changed since ComfyUI's start, because the old code may still run."""
    try:
        with open(path, "rb") as file:
            content = file.read()
            is_newer = os.fstat(file.fileno()).st_mtime > START_TIME
    except OSError:
        return ""
    return "" if is_newer else hashlib.sha256(content.replace(b"\r\n", b"\n")).hexdigest()
