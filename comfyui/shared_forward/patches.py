# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""Sorts the patches of a sampling: those around the model call, harmless ones, and those that may combine rows."""

from __future__ import annotations

import os
import types
from typing import Any

from comfy.patcher_extension import WrappersMP

from ..comfy_internals.host import provenance, speed
from ..node_outputs.calls import model_state, pack_code
from ..node_outputs.calls.model_state import Path

OPTIONS = ("model_options", "transformer_options")
MASK_OPTION = "denoise_mask_function"  # It gets no prediction of the model. Detailers set their own.
# These options run outside the model call. So do all that begin with "sampler_", except for the next one.
OUTER_OPTIONS = (MASK_OPTION, "disable_cfg1_optimization")
MODEL_CALL_OPTION = "sampler_calc_cond_batch_function"
OUTER_WRAPPERS = ("wrappers", "predict_noise")  # They run around the guidance, as the options above do.
CODE_ATTRIBUTES = ("wrappers", "callbacks", "injections", "object_patches", "weight_wrapper_patches", "hook_patches")
INDEPENDENT_PATHS = (
    (*OPTIONS, speed.OVERRIDE),
    (*OPTIONS, speed.IGNORED),
    ("object_patches", "model_sampling"),
    ("object_patches", "manual_cast_dtype"),
)
# All effects of a patch with such a path lie within one call of the model, so the results of that call show them.
COMPARABLE_PREFIXES = (
    OPTIONS,
    ("model_options", "model_function_wrapper"),
    ("object_patches",),
    ("wrappers", WrappersMP.APPLY_MODEL),
    ("wrappers", WrappersMP.DIFFUSION_MODEL),
)
FREEU_FILE = "nodes_freelunch.py"
BATCH_DEPENDENT_MODELS = ("Hunyuan3Dv2_1",)  # It swaps the halves of its batch.

Patches = dict[Path, Any]


def read_inner(patcher: Any, model_options: dict[str, Any]) -> Patches:
    """Returns the options and patches that a call of the model sees, other than those of its weights."""
    return {path: value for path, value in _read_all(patcher, model_options).items() if not _is_outer(path)}


def list_suspects(patcher: Any, model_options: dict[str, Any]) -> Patches:
    """Returns the patches that may combine rows or keep state. A pack's guidance function may change the model."""
    found = _read_all(patcher, model_options)
    return {path: value for path, value in found.items() if not _is_independent(path, value)}


def is_comparable(path: Path, value: Any) -> bool:
    """Returns whether a comparison of results can clear a suspect. A compiled model would compile for each part."""
    if path == model_state.COMPILE_WRAPPER or speed.uncompiled(value) is not value:
        return False
    if path[:2] == OPTIONS and path[2] in CODE_ATTRIBUTES:
        return False
    return _is_outer(path) or any(path[: len(prefix)] == prefix for prefix in COMPARABLE_PREFIXES)


def find_batch_dependent_class(model: Any) -> str:
    return next((cls.__name__ for cls in type(model).__mro__ if cls.__name__ in BATCH_DEPENDENT_MODELS), "")


def identify_options(model_options: dict[str, Any]) -> Any:
    """Returns something that stays equal until a sampler changes an option that the model call sees."""
    return {path: model_state.identify(value) for path, value in read_inner(None, model_options).items()}


def name_source(code: Any) -> str:
    """Returns the node pack or the file of ComfyUI that defines a function or an object. It is "" for data."""
    layer = next(provenance.unwrap(code[0] if type(code) is list else code), code)
    path = provenance.find_file(layer).replace("\\", "/")
    _, is_in_pack, inner = path.rpartition("/custom_nodes/")
    if is_in_pack:
        return inner.split("/")[0]
    is_code = isinstance(layer, types.FunctionType) or provenance.find_origin(layer) != provenance.TORCH
    return f"ComfyUI's {os.path.basename(path)}" if is_code and path else ""


def describe(found: Patches) -> str:
    """Names the first of some patches by its source, or else by its place."""
    source = next(filter(None, map(name_source, found.values())), "")
    names = (str(name) for name in next(iter(found)) if name not in OPTIONS)
    return f"a patch from {source}" if source else f"the model's {' '.join(names)}"


def is_of_pack(code: Any) -> bool:
    """Returns whether another pack defines a callable, or a function that it wraps."""
    layers = (each if isinstance(each, types.FunctionType) else type(each) for each in provenance.unwrap(code))
    return any(map(pack_code.is_of_pack, layers))


def _read_all(patcher: Any, model_options: dict[str, Any]) -> Patches:
    state = {name: getattr(patcher, "__dict__", {}).get(name) or {} for name in CODE_ATTRIBUTES}
    return model_state.flatten({**state, "model_options": model_options})


def _is_outer(path: Path) -> bool:
    if path[0] == OPTIONS[0]:
        return path[1] in OUTER_OPTIONS or str(path[1]).startswith("sampler_") and path[1] != MODEL_CALL_OPTION
    return path[:2] == OUTER_WRAPPERS


def _is_independent(path: Path, value: Any) -> bool:
    if _is_outer(path):
        return path[1] == MASK_OPTION or not any(map(is_of_pack, value if type(value) is list else [value]))
    if path == (*OPTIONS, "patches", "output_block_patch"):
        codes = (getattr(patch, "__code__", None) for patch in value)
        return all(code is not None and os.path.basename(code.co_filename) == FREEU_FILE for code in codes)
    return path in INDEPENDENT_PATHS
