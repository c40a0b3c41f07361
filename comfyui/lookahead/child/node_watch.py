# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""Observes what a node does in a direct child: whether it uses the GPU, which files it opens, and what it shows."""

from __future__ import annotations

import contextlib
import dataclasses
import functools
import os
import sys
import threading
import traceback
from collections.abc import Callable, Iterator, Sequence
from typing import Any

import comfy.model_management
import folder_paths
import torch

from ...host import provenance
from ..outputs import file_stamps

WRITING_FLAGS = os.O_WRONLY | os.O_RDWR
SYSTEM_FOLDERS = ("/proc/", "/sys/", "/dev/")
SOURCE_ENDINGS = (".py", ".pyc")  # ComfyUI too keeps running the code that it has imported.
PROGRESS_EVENTS = ("progress", "progress_state")


@dataclasses.dataclass
class Activity:
    has_used_gpu: bool = False
    has_seeded: bool = False  # It has called torch.manual_seed.
    has_sent_message: bool = False  # To ComfyUI's page.
    read: file_stamps.Stamps = dataclasses.field(default_factory=dict)
    written: set[str] = dataclasses.field(default_factory=set)  # In the folder that stands for ComfyUI's temp folder.


class NodeWatch:
    """Its hooks stay until the process ends. They see only the thread that executes nodes."""

    def __init__(self, packs: Sequence[str], own_folders: Sequence[str]) -> None:
        """packs has the paths of the node packs. The files in own_folders belong to this process."""
        self._running = threading.local()
        self._packs = tuple({form for path in packs for form in (path, os.path.realpath(path))})
        self._ignored = (*SYSTEM_FOLDERS, *(os.path.realpath(folder) for folder in own_folders if folder))
        self._reset_peak = torch.cuda.reset_peak_memory_stats
        sys.addaudithook(self._audit)
        self._follow(folder_paths, "get_full_path", self._note_read)  # Native code then opens that file.
        self._follow(torch, "manual_seed", lambda activity, _: setattr(activity, "has_seeded", True))
        # A node that resets the peak would hide its allocations.
        self._follow(torch.cuda, "reset_peak_memory_stats", lambda activity, _: setattr(activity, "has_used_gpu", True))

    @property
    def _activity(self) -> Activity | None:
        return vars(self._running).get("activity")

    @contextlib.contextmanager
    def watching(self) -> Iterator[Activity]:
        activity = self._running.activity = Activity()
        has_gpu = comfy.model_management.get_torch_device().type == "cuda"
        if has_gpu:
            self._reset_peak()
        before = torch.cuda.memory_allocated() if has_gpu else 0
        try:
            yield activity
        finally:
            self._running.activity = None
            activity.has_used_gpu |= has_gpu and torch.cuda.max_memory_allocated() > before

    def note_message(self, event: Any) -> None:
        """Previews and the texts of a progress bar have numbers instead of names."""
        if (activity := self._activity) and isinstance(event, str) and event not in PROGRESS_EVENTS:
            activity.has_sent_message = True

    def _follow(self, module: Any, name: str, note: Callable[[Activity, Any], None]) -> None:
        original = getattr(module, name)

        @functools.wraps(original)
        def call_and_note(*args: Any, **kwargs: Any) -> Any:
            result = original(*args, **kwargs)
            if activity := self._activity:
                note(activity, result)
            return result

        setattr(module, name, call_and_note)

    def _audit(self, event: str, arguments: tuple[Any, ...]) -> None:
        if event != "open" or (activity := self._activity) is None or isinstance(arguments[0], int):
            return
        path = os.path.abspath(os.fsdecode(arguments[0]))
        if path.endswith(SOURCE_ENDINGS) or not self._is_called_by_node():
            return
        if not arguments[2] & WRITING_FLAGS:
            self._note_read(activity, path)
        elif path.startswith(os.path.join(folder_paths.get_temp_directory(), "")):
            activity.written.add(path)

    def _note_read(self, activity: Activity, path: str | None) -> None:
        if path and path not in activity.read and not os.path.realpath(path).startswith(self._ignored):
            activity.read[path] = file_stamps.stamp(path)

    def _is_called_by_node(self) -> bool:
        """Returns whether ComfyUI or another pack opens a file, perhaps through a library."""
        for frame, _ in traceback.walk_stack(sys._getframe(2)):
            file = frame.f_code.co_filename
            origin = provenance.find_file_origin(file)
            if origin not in (provenance.TORCH, provenance.LIBRARY):
                return file.startswith(self._packs) if origin == provenance.PACK else origin != provenance.DISTORCH
        return False
