# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""Notices that a pack's loader returns a model that it has kept in a variable since before a change of its file."""

from __future__ import annotations

import weakref
from collections.abc import Callable, Collection, Iterable
from typing import Any

import torch

from ...prompts import graph
from ..variables.loaded_models import name_file


class ModelStamps:
    """Only the thread that executes nodes uses it."""

    def __init__(self, stamp_files: Callable[[graph.Node], Any]) -> None:
        self._stamp_files = stamp_files
        # By model and by a file's name: that file's stamps when a node first named it and returned that model.
        self._first: weakref.WeakKeyDictionary[torch.nn.Module, dict[str, Any]] = weakref.WeakKeyDictionary()

    def find_outdated(self, model: torch.nn.Module, paths: Collection[str], inputs: Iterable[Any]) -> dict[str, Any]:
        """Returns the earlier stamps of each changed file that the inputs of a model's loader name.

        paths are the model's own files. If they are unknown, every named file counts.
        """
        own = set(map(name_file, paths))
        names = {each for each in inputs if type(each) is str and (not own or name_file(each) in own)}
        first = self._first.setdefault(model, {})
        outdated = {}
        for name in sorted(names):
            if (stamps := self._stamp_files({"inputs": {"name": name}})) and first.setdefault(name, stamps) != stamps:
                outdated[name] = first[name]
        return outdated
