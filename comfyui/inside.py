# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""The inside of the diffusion model, as ComfyUI looks at it.

It is ComfyUI's own class of the architecture, made on PyTorch's device `meta`: modules
by name, shapes and plain facts are those of a local MODEL, and there is no weight. The
cluster computes the model as the checkpoint has it, so whoever calls a part or changes
one is told: what is passed over would be a picture without it.
"""

from __future__ import annotations

import copy
import functools
import inspect
from collections.abc import Callable, Iterator

import torch

from . import refuse, speed
from .errors import shown

SAID = 3  # changes that a refusal names
DEVICE = torch.Tensor.device.__get__
# Methods that manage Qwen-Image 2.1's local K/V cache, and their results. The cluster has its own cache.
CACHE_METHODS = {"reset_prefix_cache": None, "can_cache_prefix": False}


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
        raise RuntimeError(refuse.WEIGHTS)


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


def answer(root: torch.nn.Module, name: str):
    """An attribute of the model that is neither a part nor ours: a plain fact, or a
    method in whose place stands one that refuses. AttributeError has the words of a
    local MODEL.
    """
    value = getattr(root, name)
    if not inspect.ismethod(value):
        return value
    if name in CACHE_METHODS:
        return lambda *args, **kwargs: CACHE_METHODS[name]

    @functools.wraps(value)
    @shown
    def elsewhere(*args, **kwargs):
        raise refuse.refusal([f"a direct call of the model's method {name}"])

    return elsewhere


class Watch:
    """Notices what is changed in the parts of a model."""

    def __init__(self, root: torch.nn.Module):
        self._parts = [(name, m) for name, m in root.named_modules() if name]  # not root, which has this
        self.compiled = False  # a node has applied torch.compile to a module in place
        self._was = dict(self._now())
        # The same once more, to be compared in a millisecond: attributes and the
        # containers among them, which are changed in place.
        attributes = [vars(m) for _, m in self._parts]
        self._live = attributes + [v for a in attributes for v in a.values() if isinstance(v, (dict, list, set))]
        self._copies = [copy.copy(v) for v in self._live]

    def _now(self) -> Iterator[tuple[tuple[str, str], object]]:
        for name, module in self._parts:
            for key, value in vars(module).items():
                if key != "training":
                    yield (name, key), _content(value)

    def _tidy(self):
        """Undoes changes that leave the formula as it is: torch.compile's marks and wrappers,
        and a module's own method that was assigned to it as an attribute.
        """
        for _, module in self._parts:
            for name, child in module._modules.items():
                module._modules[name] = speed.uncompiled(child)
                self.compiled |= module._modules[name] is not child
            for name, value in list(vars(module).items()):
                method = speed.uncompiled(value)
                own = inspect.ismethod(method) and method.__self__ is module
                if name.startswith(speed.MARKS) or (own and method.__func__ is getattr(type(module), name, None)):
                    vars(module).pop(name, None)
                    self.compiled |= name == speed.COMPILED_CALL or (own and method is not value)

    def changes(self) -> dict[tuple[str, str], object]:
        """New values by part and attribute; None where one is gone."""
        try:
            if self._live == self._copies:
                return {}
        except RuntimeError:  # tensors without memory have no truth
            pass
        self._tidy()
        now = dict(self._now())
        found = {at: _value(v) for at, v in now.items() if at not in self._was or not _same(v, self._was[at])}
        found.update({at: None for at in self._was if at not in now})
        return found


def named(changes: dict[tuple[str, str], object]) -> list[str]:
    """What a refusal says of changes."""
    names = [f"the changed {attribute.strip('_')} of {part}" for part, attribute in changes]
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
