# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""Notices changes in the module tree of a diffusion model, and guards a tree that has no weights at all.

A tree without weights is built on PyTorch's device `meta`, for a cluster that cannot give the file's header.
"""

from __future__ import annotations

import copy
import functools
import inspect
from collections.abc import Callable, Iterator

import torch

from . import refuse, speed
from .errors import ClusterError, for_comfyui, shown

SAID = 3  # changes that a refusal names
DEVICE = torch.Tensor.device.__get__
# Attributes that change in every sampling, and that only a local forward reads.
UNWATCHED = ("training", "current_patcher")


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
    """Notices changes in the modules of a model."""

    def __init__(self, root: torch.nn.Module):
        self._root = root
        self.compiled = False  # a node has applied torch.compile to a module in place
        self.accept()

    def accept(self):
        """Takes the present state as the unchanged one."""
        self._parts = list(self._root.named_modules())
        self._was = dict(self._now())
        # The same once more, to be compared in a millisecond: attributes and the
        # containers among them, which are changed in place.
        attributes = [vars(m) for _, m in self._parts]
        self._live = attributes[1:] + [v for a in attributes for v in a.values() if isinstance(v, (dict, list, set))]
        self._copies = [copy.copy(v) for v in self._live]
        self._root_copy = self._root_attributes()

    def accept_changes(self):
        """Does the same as accept, but takes only a millisecond if nothing has changed."""
        if not self._is_unchanged():
            self.accept()

    def _is_unchanged(self) -> bool:
        try:
            return self._live == self._copies and self._root_attributes() == self._root_copy
        except (RuntimeError, ClusterError):  # a tensor was replaced, and tensors without memory cannot be compared
            return False

    def _root_attributes(self) -> dict:
        return {key: value for key, value in vars(self._root).items() if key not in UNWATCHED}

    def _now(self) -> Iterator[tuple[tuple[str, str], object]]:
        for name, module in self._parts:
            for key, value in vars(module).items():
                if key not in UNWATCHED:
                    yield (name, key), _content(value)

    def _tidy(self):
        """Undoes changes that leave the formula as it is: torch.compile's marks and wrappers,
        and a module's own method that was assigned to it as an attribute.
        """
        for part, module in self._parts:
            for name, child in module._modules.items():
                if child is not None:
                    module._modules[name] = speed.uncompiled(child)
                    self.compiled |= module._modules[name] is not child
            for name, value in list(vars(module).items()):
                was = _value(self._was.get((part, name), (None, [None])))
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
    names = [f"the changed {attribute.strip('_')} of {part or 'the model'}" for part, attribute in changes]
    return names[:SAID] + ([f"{len(names) - SAID} more changes"] if len(names) > SAID else [])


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
