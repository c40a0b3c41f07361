# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""Tells the code of other node packs from that of ComfyUI and of this pack."""

from __future__ import annotations

import dis
import functools
import inspect
import os
import re
import sys
import types
from collections.abc import Container
from typing import Any

import torch

from ...comfy_internals.host import provenance, speed
from . import model_state

OWN_ORIGINS = (provenance.COMFYUI, provenance.COMFYUI_NODES, provenance.DISTORCH)
TRAINING_FILES = ("nodes_train.py",)  # The nodes of these files of comfy_extras write into weights.
WRITING_FILES = (*TRAINING_FILES, "nodes_multigpu.py")  # Those of the last one move weights between devices.
IDLE_INSTRUCTIONS = ("COPY_FREE_VARS", "NOP", "PRECALL", "PUSH_NULL", "RESUME")
STORED_ARGUMENT = r"LOAD_FAST \w+;LOAD_(?:DEREF|GLOBAL) \w+;STORE_ATTR \w+;"  # As in cls.options = options.


def list_node_code(cls: Any) -> list[Any]:
    """Returns the function of a node class and the functions that it wraps, without those of PyTorch and Python."""
    function = getattr(cls, "execute" if hasattr(cls, "define_schema") else getattr(cls, "FUNCTION", ""), None)
    return [layer for layer in provenance.unwrap(function) if provenance.find_origin(layer) != provenance.TORCH]


def is_own_node(cls: Any, excluded_files: Container[str] = WRITING_FILES) -> bool:
    """Returns whether a node class is ComfyUI's or distorch's, and no other pack has replaced its function."""
    layers = list_node_code(cls)
    if not layers or any(map(is_of_pack, cls.__mro__)):
        return False
    is_own = all(provenance.find_origin(layer) in OWN_ORIGINS for layer in layers)
    return is_own and os.path.basename(provenance.find_file(layers[-1])) not in excluded_files


def is_of_pack(code: Any) -> bool:
    """Returns whether another pack has defined a function or a class."""
    if isinstance(code, type) and code.__module__.startswith(("comfy_api.", "comfy_execution.")):
        return False
    is_unloaded = isinstance(code, type) and code.__module__ not in sys.modules and code.__dictoffset__ != 0
    return is_unloaded or provenance.find_origin(code) == provenance.PACK


def is_known_code(code: Any) -> bool:
    """Returns whether a function or a class is ComfyUI's or distorch's, or selects a known attention kernel."""
    return provenance.find_origin(code) in OWN_ORIGINS or bool(speed.kernel_name(code) or speed.override_name(code))


def remove_wrappers(code: Any) -> Any:
    """Returns a function without the packs' wrappers that pass its arguments and its result on unchanged."""
    while isinstance(code, types.FunctionType) and "__wrapped__" in vars(code) and is_of_pack(code):
        wrapped = vars(code)["__wrapped__"]
        cells = dict(zip(code.__code__.co_freevars, code.__closure__ or ()))
        called = cells.get(_name_called_variable(code.__code__))
        if called is None or called.cell_contents is not wrapped or not _has_same_defaults(code, wrapped):
            break
        code = wrapped
    return code


def only_forwards(code: types.CodeType) -> bool:
    """Returns whether code wraps a layer's forward, and at most stores its arguments for the layers inside that one."""
    return code.co_name == "forward" and bool(_name_called_variable(code))


def only_hands_over_model(function: Any) -> bool:
    """Returns whether a sampler's function uses its model only as the first argument of one of ComfyUI's functions.

    Impact Pack wraps some samplers in that way, to give them their noise.
    """
    if not isinstance(function, types.FunctionType) or not function.__code__.co_argcount:
        return False
    code = function.__code__
    model = code.co_varnames[0]
    text = _disassemble(code)
    call = re.search(rf"LOAD_DEREF (\w+);LOAD_FAST {model};(?:LOAD_FAST|CALL)", text)
    cells = {name: cell.cell_contents for name, cell in zip(code.co_freevars, function.__closure__ or ())}
    is_only_use = len(re.findall(rf"\b{model}\b", text)) == 1
    has_model = any(isinstance(each, torch.nn.Module) for each in model_state.list_reachable(cells.values()))
    called = list(provenance.unwrap(cells.get(call[1]))) if call else []
    is_comfyuis = bool(called) and provenance.is_comfyui_code(called[-1]) and not any(map(is_of_pack, called))
    return is_comfyuis and is_only_use and not has_model


def _has_same_defaults(wrapper: types.FunctionType, wrapped: Any) -> bool:
    return repr(wrapper.__defaults__) == repr(getattr(inspect.unwrap(wrapped), "__defaults__", None))


@functools.lru_cache(1 << 10)
def _name_called_variable(code: types.CodeType) -> str:
    """Returns "f" for the bytecode of `return f(a, b)` in a function of a and b, and otherwise "".

    The function may first store arguments in attributes, as Easy-Use's wrapper of ComfyUI's transformer blocks does.
    """
    arguments = "".join(f"LOAD_FAST {name};" for name in code.co_varnames)
    call = f"{arguments}CALL(?:_FUNCTION)? {code.co_argcount};RETURN_VALUE None;"
    match = re.fullmatch(rf"(?:{STORED_ARGUMENT})*LOAD_DEREF (\w+);{call}", _disassemble(code))
    return match[1] if match else ""


def _disassemble(code: types.CodeType) -> str:
    """Returns a function's instructions in a form that is alike in all versions of Python."""
    text = ""
    for instruction in dis.get_instructions(code):
        value = instruction.argval
        if instruction.opname.startswith("LOAD_FAST"):  # Newer versions of Python load two variables at once.
            text += "".join(f"LOAD_FAST {name};" for name in (value if isinstance(value, tuple) else [value]))
        elif instruction.opname not in IDLE_INSTRUCTIONS:
            text += f"{instruction.opname} {value};"
    return text
