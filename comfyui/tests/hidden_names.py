# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""Hides a name of the boundary table from the pack, as if ComfyUI or PyTorch had renamed it.

The library's own code still finds the name, so ComfyUI keeps working.
"""

import contextlib
import functools
import importlib
import inspect
import os
import pathlib
import re
import sys
from unittest import mock

TESTS = os.path.dirname(os.path.realpath(__file__))
ABSENT = object()


@functools.cache
def is_pack_file(path):
    path = os.path.realpath(path)
    return path.startswith(os.path.dirname(TESTS) + os.sep) and not path.startswith(TESTS + os.sep)


def refuse_pack(name):
    """Raises AttributeError if the nearest caller outside this file is the pack."""
    frame = sys._getframe()
    while frame.f_globals is globals():
        frame = frame.f_back
    if is_pack_file(frame.f_code.co_filename):
        raise AttributeError(f"the test has hidden {name}")


class HiddenMember:
    """A descriptor that replaces a member of a class, or an attribute of its instances."""

    def __init__(self, name, original):
        self._name = name
        self._original = original

    def __get__(self, instance, owner):
        refuse_pack(self._name)
        if instance is not None and self._name in getattr(instance, "__dict__", ()):
            return vars(instance)[self._name]
        if self._original is ABSENT:
            raise AttributeError(self._name)
        return self._original.__get__(instance, owner) if hasattr(type(self._original), "__get__") else self._original

    def __set__(self, instance, value):
        vars(instance)[self._name] = value


@contextlib.contextmanager
def hiding_in_class(owner, name):
    own = vars(owner).get(name, ABSENT)
    members = vars(owner).get("_member_map_", {})  # An enumeration would also find the name there.
    with mock.patch.dict(members):
        original = members.pop(name, inspect.getattr_static(owner, name, ABSENT))
        type.__setattr__(owner, name, HiddenMember(name, original))
        yield
    if own is ABSENT:
        type.__delattr__(owner, name)
    else:
        type.__setattr__(owner, name, own)


@contextlib.contextmanager
def hiding_in_object(owner, hidden_name):
    """Hides an attribute of a module, or of another single object."""
    original_class = type(owner)

    class Hiding(original_class):
        def __getattribute__(self, name):
            if name == hidden_name:
                refuse_pack(name)
            return super().__getattribute__(name)

        def __getattr__(self, name):  # PyTorch's namespaces would create the operation again.
            if name == hidden_name or not hasattr(original_class, "__getattr__"):
                raise AttributeError(name)
            return super().__getattr__(name)

    owner.__class__ = Hiding
    yield
    owner.__class__ = original_class


def hiding_in_source(files, name):
    read_text = pathlib.Path.read_text

    def read_renamed(path, *args, **kwargs):
        text = read_text(path, *args, **kwargs)
        return re.sub(rf"\b{name}\b", "renamed", text) if str(path) in files else text

    return mock.patch.object(pathlib.Path, "read_text", read_renamed)


@contextlib.contextmanager
def hiding(entry):
    """Hides an entry's name from the pack's lookups, and from the source files that the pack reads."""
    module = importlib.import_module(entry.module)
    owner = functools.reduce(getattr, entry.path[:-1], module)
    modules = [module, *(sys.modules[base.__module__] for base in getattr(owner, "__mro__", ()))]
    hiding_in_owner = hiding_in_class if isinstance(owner, type) else hiding_in_object
    files = {getattr(each, "__file__", "") for each in modules} if entry.is_attribute or entry.module == "main" else ()
    with hiding_in_owner(owner, entry.path[-1]), hiding_in_source(files, entry.path[-1]):
        yield
