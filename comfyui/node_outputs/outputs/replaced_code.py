# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""Lists the functions of ComfyUI and PyTorch that node packs have replaced in this process, and PyTorch's settings.

A pack's object counts like a function, because it may stand in for one, or for a module such as torch.
"""

from __future__ import annotations

import contextlib
import functools
import hashlib
import operator
import os
import re
import sys
import types
from collections.abc import Mapping
from typing import Any, ClassVar, NamedTuple

from ...comfy_internals.host import provenance
from ...prompts import graph
from ..calls import model_state, pack_code
from . import torch_settings

FUNCTIONAL = "torch.nn.functional"  # Packs also put a library's function there, such as a quantised attention kernel.
SEARCHED_MODULES = ("comfy.", "comfy_extras.", FUNCTIONAL, "torch.nn.modules.")
# These choose devices or read files. Packs that a child never imports replace them too.
IGNORED = ("comfy.model_management.", "torch.load")
SETTING_PREFIX = "PyTorch's setting "  # Of a label.
PACK_FOLDER = re.compile(r"(?:custom_nodes|site-packages)[\\/]([^\\/]+)")
MAX_NAME_CHARACTERS = 100  # Of a function or a pack that another PC names.
CODE_TYPES = (types.FunctionType, types.MethodType, staticmethod, classmethod, functools.partial, type)


class _Search(NamedTuple):
    values: list[Any]
    replaced: dict[str, str]
    classes: dict[str, type]  # Those that the namespace defines, by their labels.


class ReplacedCode:
    """It searches a namespace again only if one of its values has changed. Any thread may use it."""

    _searches: ClassVar[dict[str, _Search]] = {}  # One cache per process, because filling it would delay a first Run.

    def describe(self) -> dict[str, str]:
        """Returns a value for each function, hook or setting. That of a function is a digest and its pack's name."""
        found = dict.fromkeys(provenance.find_global_hooks(), "")
        found.update({SETTING_PREFIX + name: value for name, value in torch_settings.read().items()})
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
        items = list(members.items())  # Another thread may have changed a value meanwhile.
        search = _Search([value for _, value in items], {}, {})
        for name, value in items:
            label = f"{owner}.{name}"
            is_code = issubclass(type(value), CODE_TYPES)
            if not is_code and provenance.find_origin(type(value)) != provenance.PACK:
                continue
            if label.startswith(IGNORED) or name.lower().startswith("progress"):
                continue
            if is_code and isinstance(value, type) and value.__module__ == owner:
                search.classes[label] = value
            elif description := _describe(value if is_code else type(value), includes_libraries=owner == FUNCTIONAL):
                search.replaced[label] = description
        self._searches[owner] = search
        return search


def is_function(label: str) -> bool:
    """Returns False for the label of a setting or of a global hook."""
    return " " not in label


def list_digests(code: Mapping[str, str]) -> dict[str, str]:
    """Returns the digest of each function in a result of describe, without its pack's name."""
    return {label: value.partition(" ")[0] for label, value in code.items() if is_function(label)}


def explain_differences(own: Mapping[str, str], other: Mapping[str, str]) -> dict[str, str]:
    """Compares ComfyUI's result of describe with a worker's. Returns a phrase for each label that differs, in order."""
    causes = {}
    for label in sorted(own.keys() | other.keys()):
        sides = [code[label].partition(" ") for code in (own, other) if label in code]
        if len(sides) == 2 and sides[0][0] == sides[1][0]:
            continue
        cause = "differs between ComfyUI and the worker"
        if is_function(label):
            place = "differently in the worker" if len(sides) == 2 else "only in ComfyUI"
            place = place if label in own else "only in the worker"
            pack = sides[0][2][:MAX_NAME_CHARACTERS]
            cause = f"the node pack {pack} has replaced {place}; use the same packs in both"
        causes[label] = f"{label[:MAX_NAME_CHARACTERS]}, which {cause}"
    return causes


def _describe(code: Any, includes_libraries: bool) -> str:
    """Returns a digest of the packs' layers of a function with the name of one such pack, or "" if it has none.

    The digest covers their files and their plain values, which a guest must not reveal.
    """
    function = code.__func__ if isinstance(code, (staticmethod, classmethod)) else code
    layers = [
        layer
        for layer in provenance.unwrap(pack_code.remove_wrappers(function))
        if _is_of_pack(layer) or includes_libraries and provenance.find_origin(layer) == provenance.LIBRARY
    ]
    if not layers:
        return ""
    file = provenance.find_file(layers[0])
    pack = match[1] if (match := PACK_FOLDER.search(file)) else os.path.basename(file)
    described = [[_describe_layer(layer), _digest_file(provenance.find_file(layer))] for layer in layers]
    return f"{graph.digest(described)} {pack.removesuffix('.py')}"


def _describe_layer(layer: Any) -> str:
    if not isinstance(layer, types.FunctionType):
        return str(getattr(layer, "__qualname__", type(layer).__qualname__))
    values = list(layer.__defaults__ or ())
    for cell in layer.__closure__ or ():
        with contextlib.suppress(ValueError):  # The variable has no value yet.
            values.append(cell.cell_contents)
    plain = [value for value in values if type(value) in model_state.SCALARS]
    return f"{layer.__code__.co_name} {layer.__code__.co_firstlineno} {plain}"


@functools.cache
def _digest_file(path: str) -> str:
    """The result is kept, because the process keeps its code after an update. Git on Windows changes the line ends."""
    try:
        with open(path, "rb") as file:
            return hashlib.sha256(file.read().replace(b"\r\n", b"\n")).hexdigest()
    except OSError:
        return ""


def _is_of_pack(code: Any) -> bool:
    """A dataclass compiles its methods from a string, and ComfyUI's cache registers a callback during each prompt."""
    module = code.__globals__.get("__name__", "") if isinstance(code, types.FunctionType) else ""
    is_own = provenance.find_file(code).startswith("<") or module.startswith(("comfy_api.", "comfy_execution."))
    return not is_own and pack_code.is_of_pack(code)
