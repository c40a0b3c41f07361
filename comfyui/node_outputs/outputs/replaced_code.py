# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""Lists the functions of ComfyUI and PyTorch that node packs have replaced in this process."""

from __future__ import annotations

import contextlib
import functools
import operator
import sys
import types
from collections.abc import Mapping
from typing import Any, NamedTuple

import torch

from ...comfy_internals.host import provenance
from ...prompts import graph
from ...scheduler.retries.proofs import Replacements
from ..calls import model_state, pack_code

SEARCHED_MODULES = ("comfy.", "comfy_extras.", "torch.nn.functional", "torch.nn.modules.")
# These choose devices or read files. Packs that a child never imports replace them too.
IGNORED = ("comfy.model_management.", "torch.load")
# Only the functions of these modules never get a prompt's text.
TEXTLESS_MODULES = ("comfy.sample", "comfy.k_diffusion.", "comfy.ldm.", "comfy.model_", "comfy.controlnet.", "torch.")
FP16_LABEL = "PyTorch's fp16 accumulation"
CODE_TYPES = (types.FunctionType, types.MethodType, staticmethod, classmethod, functools.partial, type)


class _Search(NamedTuple):
    values: list[Any]
    replaced: dict[str, str]
    classes: dict[str, type]  # Those that the namespace defines, by their labels.


class ReplacedCode:
    """It searches a namespace again only if one of its values has changed."""

    def __init__(self) -> None:
        self._searches: dict[str, _Search] = {}

    def describe(self) -> dict[str, str]:
        """Returns a digest of each replacement, by the name of the replaced function or setting."""
        found = dict.fromkeys(provenance.find_global_hooks(), "")
        found[FP16_LABEL] = repr(has_fp16_accumulation())
        # A list of the items would create thousands of tuples, and start the garbage collector before each prompt.
        for name, module in sys.modules.copy().items():
            if name in ("nodes", "torch") or name.startswith(SEARCHED_MODULES):
                search = self._search(name, getattr(module, "__dict__", {}))
                found.update(search.replaced)
                for label, cls in search.classes.items():
                    found.update(self._search(label, vars(cls)).replaced)
        return found

    def _search(self, owner: str, members: Mapping[str, Any]) -> _Search:
        values = list(members.values())
        known = self._searches.get(owner)
        if known is not None and len(values) == len(known.values) and all(map(operator.is_, values, known.values)):
            return known
        search = self._searches[owner] = _Search(values, {}, {})
        for name, value in list(members.items()):
            label = f"{owner}.{name}"
            if (
                not issubclass(type(value), CODE_TYPES)
                or label.startswith(IGNORED)
                or name.lower().startswith("progress")
            ):
                continue
            if isinstance(value, type) and value.__module__ == owner:
                search.classes[label] = value
            elif description := _describe(value):
                search.replaced[label] = graph.digest(description)  # A guest must not reveal its closures' values.
        return search


def compare(own: Mapping[str, str], other: Mapping[str, str]) -> Replacements | None:
    """Returns the difference between two results of describe.

    It returns None if there is none, or if a setting or a hook of PyTorch differs, which no check can excuse.
    """
    labels = tuple(sorted({label for label, _ in own.items() ^ other.items()}))
    if not labels or any(label == FP16_LABEL or "" in (own.get(label), other.get(label)) for label in labels):
        return None
    digest = graph.digest([[label, own.get(label), other.get(label)] for label in labels])
    return Replacements(labels, digest, not all(label.startswith(TEXTLESS_MODULES) for label in labels))


def has_fp16_accumulation() -> bool:
    """Some loaders change this setting of PyTorch for the whole process."""
    return bool(getattr(torch.backends.cuda.matmul, "allow_fp16_accumulation", False))


def set_fp16_accumulation(is_on: bool) -> None:
    if is_on != has_fp16_accumulation():
        torch.backends.cuda.matmul.allow_fp16_accumulation = is_on


def _describe(code: Any) -> str:
    """Returns the names and the plain values of the packs' layers of a function, or "" if it has none."""
    described = []
    function = code.__func__ if isinstance(code, (staticmethod, classmethod)) else code
    for layer in provenance.unwrap(pack_code.remove_wrappers(function)):
        if not _is_of_pack(layer):
            continue
        if not isinstance(layer, types.FunctionType):
            described.append(getattr(layer, "__qualname__", type(layer).__qualname__))
            continue
        values = list(layer.__defaults__ or ())
        for cell in layer.__closure__ or ():
            with contextlib.suppress(ValueError):  # The variable has no value yet.
                values.append(cell.cell_contents)
        plain = [value for value in values if type(value) in model_state.SCALARS]
        described.append(f"{layer.__code__.co_name} {layer.__code__.co_firstlineno} {plain}")
    return " ".join(described)


def _is_of_pack(code: Any) -> bool:
    """A dataclass compiles its methods from a string, and ComfyUI's cache registers a callback during each prompt."""
    module = code.__globals__.get("__name__", "") if isinstance(code, types.FunctionType) else ""
    is_own = provenance.find_file(code).startswith("<") or module.startswith(("comfy_api.", "comfy_execution."))
    return not is_own and pack_code.is_of_pack(code)
