# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""Compares the environment variables that a pack's or a library's code reads.

A child has its own values for some of them, such as its temp folder. So one differs only if ComfyUI has changed it
since the child started.
"""

from __future__ import annotations

import os
import types
from collections.abc import Mapping

from ...prompts import graph
from . import labels

PREFIX = "os:environ."  # Of a label. Its value in a report has the two digests that ComfyUI's value may have.
LOOKUP = type(os.environ).__getitem__.__code__  # Each way of reading a variable calls it.
FORWARDING_MODULES = ("os", "collections.abc", "_collections_abc")


def read_name(frame: types.FrameType, modules: labels.Modules) -> str:
    """Returns the name that a starting call of LOOKUP has got from a pack or a library, or ""."""
    caller = frame.f_back
    while caller is not None and caller.f_globals.get("__name__") in FORWARDING_MODULES:
        caller = caller.f_back
    name = frame.f_locals.get("key")
    if type(name) is not str or caller is None:
        return ""
    is_counted = modules.is_pack_file(caller.f_code.co_filename) or labels.is_of_library(modules.name(caller.f_globals))
    return name if is_counted else ""


def describe(name: str, at_start: Mapping[str, str]) -> str:
    """Returns a child's report on a variable. at_start is ComfyUI's environment at the start of that child."""
    inherited = at_start.get(name.upper() if os.name == "nt" else name)
    return f"{graph.digest([inherited])} {graph.digest([os.environ.get(name)])}"


def is_unchanged(label: str, described: str) -> bool:
    return graph.digest([os.environ.get(label.removeprefix(PREFIX))]) in described.split()
