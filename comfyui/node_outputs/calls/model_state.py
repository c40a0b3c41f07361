# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""Reads the state of ComfyUI's model objects. It uses vars, because another pack's object may compute an attribute."""

from __future__ import annotations

import functools
import gc
import random
import types
from collections.abc import Iterable, Iterator
from typing import Any

import comfy.model_patcher
import torch
from comfy.patcher_extension import WrappersMP
from comfy_execution.graph import DynamicPrompt

from ...comfy_internals.host import provenance, speed

Path = tuple[Any, ...]  # An attribute's name, followed by the keys of nested dictionaries.

SCALARS = (type(None), bool, int, float, str, bytes)
PATCHER_ATTRIBUTES = ("patcher", "control_model_wrapped")  # Of an object that holds a model, such as a VAE.
HOLDER = "holder"  # It begins the Path of such an object's own attributes.
TOKENISER = (HOLDER, "tokenizer")
OWN_PREFIX = "distorch"  # Of the keys that this pack adds to a model's options and wrappers.
MEMORY_MARK = "comfy_"  # It is in the name of each attribute that ComfyUI's memory manager adds to a module.
COMPILE_WRAPPER = ("wrappers", WrappersMP.APPLY_MODEL, speed.COMPILE)
IGNORED_OPTIONS = ("model_options", "transformer_options", speed.IGNORED)
# These attributes of a patcher describe where its weights are, or what it has applied to them so far.
MEMORY_ATTRIBUTES = frozenset(
    "backup backup_buffers cached_hook_patches cached_patcher_init clone_base_uuid current_hooks fast_disk hook_backup "
    "hook_mode hook_patches_backup is_injected load_device model object_patches_backup offload_device parent "
    "patches_uuid pinned size skip_injection weight_inplace_update".split()
)
# Each sampling sets these attributes of its guider and ControlNets. ComfyUI removes them, except after an interrupt.
SAMPLING_ATTRIBUTES = frozenset(
    "conds inner_model loaded_models cond_hint extra_concat model_sampling_current timestep_range".split()
)
MAX_SEARCHED_OBJECTS = 100_000
MAX_SAMPLED_WEIGHTS = 256  # Of one model.
SAMPLED_VALUES = 8
# A search does not enter these. They hold no model, or lead to all objects of the process.
LEAF_TYPES = (*SCALARS, torch.Tensor, torch.nn.Module, type, types.ModuleType, types.FrameType, DynamicPrompt)


class TooManyObjects(Exception):
    pass


def is_patcher(value: Any) -> bool:
    return issubclass(type(value), comfy.model_patcher.ModelPatcher)


def find_patcher(value: Any) -> Any:
    """Returns a ModelPatcher itself, the one of a text encoder, a VAE or another model, or None."""
    if is_patcher(value):
        return value
    members = getattr(value, "__dict__", {})
    return next((members[name] for name in PATCHER_ATTRIBUTES if is_patcher(members.get(name))), None)


def list_reachable(roots: Iterable[Any]) -> Iterator[Any]:
    """Yields the objects that some values hold, also inside pipes, guiders and closures. It raises TooManyObjects."""
    pending = list(roots)
    seen = set()
    while pending:
        value = pending.pop()
        if type(value) in SCALARS or id(value) in seen:
            continue
        seen.add(id(value))
        if len(seen) > MAX_SEARCHED_OBJECTS:
            raise TooManyObjects
        yield value
        pending += _list_members(value)


def _list_members(value: Any) -> list[Any]:
    if issubclass(type(value), LEAF_TYPES):
        return []
    if isinstance(value, types.FunctionType):
        return [value.__closure__, value.__defaults__, value.__kwdefaults__]
    if patcher := find_patcher(value):  # A text encoder's tokeniser has many thousands of objects.
        return [patcher.model, *(member for path, member in read_state(value).items() if path != TOKENISER)]
    return [] if provenance.find_origin(value) == provenance.DISTORCH else gc.get_referents(value)


@functools.cache
def list_patcher_attributes() -> frozenset[str]:
    """Returns those that ComfyUI's constructor sets, so that an attribute of a newer version counts too."""
    module = torch.nn.Identity()
    vars(module)["device"] = None
    cpu = torch.device("cpu")
    return frozenset(vars(comfy.model_patcher.ModelPatcher(module, cpu, cpu))) - MEMORY_ATTRIBUTES - {"patches"}


def read_state(model: Any) -> dict[Path, Any]:
    """Returns the attributes of a patcher, and of an object that holds one, except for the weight patches."""
    patcher = find_patcher(model)
    state = {name: value for name, value in vars(patcher).items() if name in list_patcher_attributes()}
    if patcher is not model:
        members = [(name, value) for name, value in vars(model).items() if name not in SAMPLING_ATTRIBUTES]
        state[HOLDER] = {name: value for name, value in members if value is not patcher and value is not patcher.model}
    return flatten(state)


def flatten(nested: dict[Any, Any], prefix: Path = ()) -> dict[Path, Any]:
    """Returns the values in nested dictionaries, without empty lists and this pack's own entries."""
    flat = {}
    for key, value in nested.items():
        if isinstance(key, str) and key.startswith(OWN_PREFIX) and key != speed.IGNORED:
            continue
        if type(value) is dict:
            flat.update(flatten(value, (*prefix, key)))
        elif type(value) is not list or value:
            flat[(*prefix, key)] = value
    return flat


def identify(value: Any) -> Any:
    """Returns something that stays equal until a value is replaced. It does not keep a model alive."""
    if type(value) in SCALARS or type(value) in (torch.device, torch.dtype):
        return repr(value)
    if type(value) in (list, tuple):
        return list(map(identify, value))
    return id(value)


def name_modules(root: torch.nn.Module) -> list[tuple[str, torch.nn.Module]]:
    """Returns the items of named_modules. Its nested generators are slow, and the GPUs wait for these walks."""
    named = {}  # By id.
    pending = [("", root)]
    while pending:
        path, module = item = pending.pop()
        if id(module) not in named:
            named[id(module)] = item
            if children := module._modules:
                prefix = path and f"{path}."
                pending += [(prefix + name, child) for name, child in reversed(children.items()) if child is not None]
    return list(named.values())


def list_modules(root: torch.nn.Module) -> list[torch.nn.Module]:
    return [module for _, module in name_modules(root)]


def name_tensors(modules: Iterable[tuple[str, torch.nn.Module]], kind: str) -> dict[str, torch.Tensor]:
    """Returns the "_parameters" or "_buffers" of a result of name_modules. A shared one has only its first name."""
    named: dict[int, tuple[str, torch.Tensor]] = {}  # By id.
    for path, module in modules:
        for name, tensor in vars(module)[kind].items():
            if tensor is not None and id(tensor) not in named:
                named[id(tensor)] = f"{path}.{name}" if path else name, tensor
    return dict(named.values())


def list_parts(root: torch.nn.Module) -> list[Any]:
    """Returns a model's modules and its plain objects, such as its latent format."""
    return [*list_modules(root), *list_helpers(root)]


def list_helpers(owner: Any) -> list[Any]:
    return [value for value in vars(owner).values() if hasattr(value, "__dict__") and not callable(value)]


def take_snapshot(parts: Iterable[Any]) -> list[Any]:
    """Returns something that stays equal until an attribute, a hook or a weight of some objects is replaced."""
    snapshot: list[Any] = []
    for owner in parts:
        snapshot.append(type(owner))
        for name, value in vars(owner).items():
            if name.startswith(speed.COMPILE_MARKS):
                continue
            if isinstance(value, dict):
                snapshot += map(id, value.values())
            elif type(value) is list:
                snapshot += map(id, value)
            else:
                snapshot.append(value if type(value) in SCALARS else id(value))
    return snapshot


def is_readable(tensor: torch.Tensor) -> bool:
    is_plain = type(tensor) in (torch.Tensor, torch.nn.Parameter) and tensor.layout == torch.strided
    return is_plain and not (tensor.is_meta or tensor.is_quantized or tensor.is_nested or tensor.is_complex())


def choose_sampled(tensors: Iterable[torch.Tensor]) -> list[torch.Tensor]:
    """Returns tensors for read_sample. A fixed stride could skip one kind of layer in each block."""
    readable = [tensor for tensor in tensors if is_readable(tensor) and tensor.is_contiguous()]
    return random.Random(0).sample(readable, min(len(readable), MAX_SAMPLED_WEIGHTS))


def read_sample(tensor: torch.Tensor) -> str:
    return repr(tensor.detach().view(-1)[:SAMPLED_VALUES].tolist())


def list_added_code(root: torch.nn.Module) -> Iterator[Any]:
    """Yields the hooks of a model's modules, and the functions that replace the forward of a single module."""
    for module in list_modules(root):
        yield from module._forward_hooks.values()
        yield from module._forward_pre_hooks.values()
        if "forward" in vars(module):
            yield vars(module)["forward"]
