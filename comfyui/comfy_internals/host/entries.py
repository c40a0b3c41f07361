# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""Intercepts the methods of one PyTorch module, without changing its class.

An entry is an attribute of the instance that passes a call to a runner. It hides the class's method, so it looks that
method up in every call. A node pack can therefore replace the method or the class at any time. A module that gets
another class gets new entries, so that a saved entry still calls the old class, as a saved bound method does.
"""

from __future__ import annotations

import functools
import inspect
import types
import weakref
from collections.abc import Callable
from typing import Any

import torch

from . import state as host_state

Method = Callable[..., Any]
Runner = Callable[..., Any]  # receives the bound method of the module's class, and then the call's arguments

_MODULE_NAMES = frozenset(dir(torch.nn.Module)) - {"forward"}


class Entries:
    """The entries of all modules."""

    def __init__(self) -> None:
        self.functions: weakref.WeakSet[Method] = weakref.WeakSet()  # functools.wraps would copy a mark
        self.class_ids: weakref.WeakKeyDictionary[Any, int] = weakref.WeakKeyDictionary()  # of a module's latest class


class _WeakMethod:
    """A bound method without a reference cycle. ComfyUI reports a model in a cycle as leaked."""

    def __init__(self, function: Method, module: Any) -> None:
        self.__func__, self.__name__, self._module = function, function.__name__, weakref.ref(module)

    @property
    def __self__(self) -> Any:
        return self._module()

    @property
    def __signature__(self) -> inspect.Signature:
        return inspect.signature(types.MethodType(self.__func__, self))

    def __call__(self, /, *args: Any, **kwargs: Any) -> Any:
        return self.__func__(self._module(), *args, **kwargs)

    def __deepcopy__(self, memo: dict[int, Any]) -> _WeakMethod:
        return _WeakMethod(self.__func__, memo.get(id(self.__self__), self.__self__))


def list_public_methods(cls: type) -> list[str]:
    """Returns the names of the methods through which other code may compute with a module's weights."""
    members = {name: value for base in reversed(cls.__mro__) for name, value in vars(base).items()}
    return [n for n in sorted(members.keys() - _MODULE_NAMES) if n[0] != "_" and inspect.isfunction(members[n])]


def is_entry(value: Any) -> bool:
    return type(value) in (types.MethodType, _WeakMethod) and value.__func__ in host_state.entries.functions


def is_replaced(module: Any, name: str) -> bool:
    """Returns whether a node has replaced a method on this instance."""
    value, method = vars(module).get(name), getattr(type(module), name, None)
    if not callable(value) or not callable(method) or is_entry(value):
        return False
    # ComfyUI undoes an object patch by assigning the bound method.
    return getattr(value, "__func__", None) is not method or getattr(value, "__self__", None) is not module


def has_replaced_method(module: Any) -> bool:
    return any(is_replaced(module, name) for name, value in vars(module).items() if callable(value))


def divert(module: Any, name: str, run: Runner, is_weak: bool = True) -> None:
    """Sends the calls of a method through a runner. A method that is replaced on the instance stays as it is."""
    if not is_replaced(module, name):
        attach(module, name, _make_entry(type(module), name, run), is_weak)


def attach(module: Any, name: str, function: Method, is_weak: bool = True) -> None:
    """Makes a function a method of one module and of its copies."""
    host_state.entries.functions.update((function, _reduce))
    vars(module)[name] = _WeakMethod(function, module) if is_weak else types.MethodType(function, module)
    vars(module)["__reduce_ex__"] = _WeakMethod(_reduce, module)


def _observe_class_changes(cls: Any) -> None:
    """Has the instances of a class renew their entries when they get another class. Basic layers are left alone."""
    if cls.__setattr__ is torch.nn.Module.__setattr__ and not cls.__module__.startswith(("torch.", "comfy.ops")):

        def set_attribute(module: Any, name: str, value: Any) -> None:
            super(cls, module).__setattr__(name, value)
            if name == "__class__":
                _renew_entries(module)

        cls.__setattr__ = set_attribute


def _renew_entries(module: Any) -> None:
    cls, host_state.entries.class_ids[module] = type(module), id(type(module))
    for name, value in list(vars(module).items()):
        if _find_class(value) not in (None, cls) and value.__self__ is module and hasattr(cls, name):
            first = value.__func__.first or value.__func__  # restoring the class leaves no change behind
            entry = first if first.cls is cls else _make_entry(cls, name, first.run, first)
            host_state.entries.functions.add(entry)
            vars(module)[name] = type(value)(entry, module)


def _find_class(value: Any) -> type | None:
    """Returns the class that an entry was made for, or None for any other value."""
    return getattr(value.__func__, "cls", None) if is_entry(value) else None


def _make_entry(cls: type, name: str, run: Runner, first: Method | None = None) -> Method:
    """first is the entry for the module's original class."""
    _observe_class_changes(cls)
    original = getattr(cls, name)
    suspended: set[int] = set()  # ids of the modules in which a replacement is running

    def find_method(module: Any) -> Any:
        is_saved = type(module) is not cls and _find_class(vars(module).get(name)) is not cls
        return getattr(
            cls if is_saved and host_state.entries.class_ids.get(module) == id(type(module)) else type(module), name
        )

    def call_replacement(module: Any, /, *args: Any, **kwargs: Any) -> Any:
        """Suspends the entry. The replacement may have saved it as the old method, and may also call itself."""
        method = find_method(module)
        hidden = {name: vars(module).pop(name)} if is_entry(vars(module).get(name)) else {}
        suspended.add(id(module))
        try:
            return method(module, *args, **kwargs)
        finally:
            suspended.discard(id(module))
            if name not in vars(module):
                vars(module).update(hidden)

    @functools.wraps(original)
    def entry(module: Any, /, *args: Any, **kwargs: Any) -> Any:
        is_original = find_method(module) is original or id(module) in suspended
        return run(types.MethodType(original if is_original else call_replacement, module), *args, **kwargs)

    vars(entry).update(cls=cls, run=run, first=first)
    return entry


def _reduce(module: Any, protocol: int) -> tuple[Any, ...]:
    """Serves copy.copy and copy.deepcopy. A copy's entries would otherwise call the original module."""
    twin = object.__new__(type(module))
    state = {name: type(v)(v.__func__, twin) if is_entry(v) else v for name, v in vars(module).items()}
    return lambda: twin, (), state
