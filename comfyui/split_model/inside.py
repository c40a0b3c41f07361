# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""Notices changes in the module tree of a diffusion model, and guards a tree that has no weights at all.

A tree without weights is built on PyTorch's device `meta`, for a cluster that cannot give the file's header.
"""

from __future__ import annotations

import copy
import dataclasses
import functools
import inspect
import operator
from collections.abc import Callable, Iterator
from types import SimpleNamespace

import torch

from . import refuse
from ..comfy_internals.host import speed
from ..errors import ClusterError, for_comfyui, shown
from .recording.tensors import Remote

SAID = 3  # changes that a refusal names
DEVICE = torch.Tensor.device.__get__
# Attributes that change in every sampling, and that only a local forward reads.
UNWATCHED = ("training", "current_patcher")
CLASS = "__class__"
STRUCTURE = (CLASS, "_modules", "_forward_hooks", "_forward_pre_hooks")  # a model's own forward changes none of these
MAX_COMPARED_ELEMENTS = 16  # of a weight whose values are in ComfyUI

_value_of = operator.attrgetter("_value")  # of a Remote. Assigning to its data changes it.


class Weight(torch.Tensor):
    """The shape and dtype of a weight; whoever reads its values is told where they are."""

    @classmethod
    def __torch_function__(cls, func, types, args=(), kwargs=None):
        if func == DEVICE:
            return torch.device(
                "cpu"
            )  # where ComfyUI's weights rest, so that what is made for one can be computed with
        try:
            return super().__torch_function__(func, types, args, kwargs or {})
        except (NotImplementedError, RuntimeError) as e:
            if "meta" not in str(e):
                raise
        raise for_comfyui(refuse.weights_are_remote())


def weight(shape, dtype: torch.dtype) -> Weight:
    return torch.empty(shape, dtype=dtype, device="meta").as_subclass(Weight)


def guard(root: torch.nn.Module) -> None:
    """Has every part of the model refuse to be called: there is nothing to compute with."""
    for name, module in root.named_modules():
        for key, p in module.named_parameters(recurse=False):
            module.register_parameter(key, torch.nn.Parameter(weight(p.shape, p.dtype), requires_grad=False))
        if name:
            module.register_forward_pre_hook(functools.partial(_called, name))


@shown
def _called(name: str, module, args):
    raise refuse.refusal([f"a direct call of the model's submodule {name}"])


class Watch:
    """Notices changes in the modules of a model: their classes, attributes, settings objects and weights."""

    def __init__(self, root: torch.nn.Module):
        self._root = root
        self.compiled = False  # a node has applied torch.compile to a module in place
        self.accept()

    def accept(self):
        """Takes the present state as the unchanged one."""
        self._parts = list(self._root.named_modules())
        self._helpers = [
            (f"{name}.{key}".lstrip("."), v) for name, m in self._parts for key, v in vars(m).items() if _is_helper(v)
        ]
        self._objects = [m for _, m in self._parts + self._helpers]
        self.classes = list(map(type, self._objects))
        weights = {(name, key): t for name, m in self._parts for key, t in m._parameters.items()}
        self._remote = {at: t for at, t in weights.items() if type(t) is Remote}
        self._small = {at: t for at, t in weights.items() if _is_small(t)}
        self._weights = self._read_weights()
        self._was = dict(self._now())
        # The same once more, to be compared in a millisecond: attributes and the
        # containers among them, which are changed in place.
        attributes = list(map(vars, self._objects))
        self._live = attributes[1:] + [v for a in attributes for v in a.values() if isinstance(v, (dict, list, set))]
        self._copies = [copy.copy(v) for v in self._live]
        self._root_copy = self._root_attributes()

    def accept_changes(self):
        """Accepts the values that a forward has cached in the modules, unless a node has changed their code too."""
        if self._is_unchanged():
            return
        if not any(name in STRUCTURE or callable(value) for (_, name), value in self.changes().items()):
            self.accept()

    def _read_weights(self) -> list:
        return [*map(_value_of, self._remote.values()), *(repr(t.tolist()) for t in self._small.values())]

    def _is_unchanged(self) -> bool:
        if list(map(type, self._objects)) != self.classes or self._read_weights() != self._weights:
            return False
        try:
            return self._live == self._copies and self._root_attributes() == self._root_copy
        except (RuntimeError, ClusterError):  # a tensor was replaced, and tensors without memory cannot be compared
            return False

    def _root_attributes(self) -> dict:
        return {key: value for key, value in vars(self._root).items() if key not in UNWATCHED}

    def _now(self) -> Iterator[tuple[tuple[str, str], object]]:
        yield from zip([*self._remote, *self._small], map(_content, self._read_weights()))
        for name, module in self._parts + self._helpers:
            yield (name, CLASS), _content(type(module))
            for key, value in vars(module).items():
                if key not in UNWATCHED:
                    yield (name, key), _content(value)

    def _tidy(self):
        """Undoes changes that leave the formula as it is: torch.compile's marks and wrappers,
        and a module's own method or its class's constant that was assigned to it as an attribute.
        """
        for part, module in self._parts:
            for name, child in module._modules.items():
                if child is not None:
                    module._modules[name] = speed.uncompiled(child)
                    self.compiled |= module._modules[name] is not child
            for name, value in list(vars(module).items()):
                was = _value(self._was.get((part, name), (None, [None])))
                if (part, name) not in self._was and _repeats_class(module, name, value):
                    del vars(module)[name]
                    continue
                if value is was or isinstance(value, (dict, torch.Tensor)):
                    continue
                method = speed.uncompiled(value)
                own = inspect.ismethod(method) and method.__self__ is module
                if name.startswith(speed.MARKS) or (own and method.__func__ is getattr(type(module), name, None)):
                    vars(module).pop(name, None)
                    self.compiled |= name == speed.COMPILED_CALL or (own and method is not value)
                elif inspect.ismethod(was) and method is not value and method is speed.uncompiled(was):
                    vars(module)[name], self.compiled = was, True

    def changes(self) -> dict[tuple[str, str], object]:
        """New values by part and attribute; None where one is gone."""
        if self._is_unchanged():
            return {}
        self._tidy()
        now = dict(self._now())
        found = {at: _value(v) for at, v in now.items() if at not in self._was or not _same(v, self._was[at])}
        found.update({at: None for at in self._was if at not in now})
        return found


def named(changes: dict[tuple[str, str], object]) -> list[str]:
    """What a refusal says of changes."""
    return shorten([f"the changed {attribute.strip('_')} of {part or 'the model'}" for part, attribute in changes])


def shorten(names: list[str], kind: str = "changes") -> list[str]:
    """Returns the first few names, and the number of the others."""
    return names[:SAID] + ([f"{len(names) - SAID} more {kind}"] if len(names) > SAID else [])


def _is_helper(value) -> bool:
    """Returns whether an attribute is an object with settings of the model, such as FLUX's params or a patchifier."""
    if not hasattr(value, "__dict__") or isinstance(value, (type, dict, torch.nn.Module)):
        return False
    is_settings = dataclasses.is_dataclass(value) or isinstance(value, SimpleNamespace)
    return is_settings or type(value).__module__.startswith("comfy.ldm")


def _repeats_class(module: torch.nn.Module, name: str, value) -> bool:
    """Returns whether an attribute has the value that the module would get from its class without it."""
    is_constant = value is None or isinstance(value, (int, float, str))
    return is_constant and hasattr(type(module), name) and getattr(type(module), name) is value


def _is_small(t) -> bool:
    return type(t) is torch.nn.Parameter and not t.is_meta and t.numel() <= MAX_COMPARED_ELEMENTS


def _content(value):
    """Containers by what is in them now: they are changed in place."""
    if isinstance(value, dict):
        return dict, [x for pair in value.items() for x in pair]
    if isinstance(value, (list, set)):
        return type(value), list(value)
    return None, [value]


def _value(content):
    kind, values = content
    return values[0] if kind is None else values


def _same(a, b) -> bool:
    return (
        a[0] is b[0]
        and len(a[1]) == len(b[1])
        and all(x is y or (isinstance(x, (str, int, float, tuple)) and x == y) for x, y in zip(a[1], b[1]))
    )


def injected(watch: Watch, inject: Callable[[], None], eject: Callable[[], None]) -> dict[tuple[str, str], object]:
    """What an injection changes in the model, which is as before afterwards."""
    try:
        inject()
        return watch.changes()
    finally:
        eject()
