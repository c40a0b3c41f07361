# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""Observes what a node does in a child: whether it uses the GPU, which files it opens, and what it shows."""

from __future__ import annotations

import contextlib
import dataclasses
import functools
import os
import random
import re
import sys
import threading
import time
import traceback
import types
from collections.abc import Callable, Iterable, Iterator, Sequence
from typing import Any

import comfy.model_management
import folder_paths
import numpy as np
import torch

from ...comfy_internals.host import file_stamps, provenance
from ...node_outputs.must_stay import MustStay
from ...node_outputs.outputs import pack_files
from ..confinement import audit
from .native_calls import NativeCalls

WRITING_FLAGS = os.O_WRONLY | os.O_RDWR
SYSTEM_FOLDERS = ("/proc/", "/sys/", "/dev/")
# These events read a file without the event "open". Each function returns that file from the first argument, or "".
READING_EVENTS: dict[str, Callable[[Any], str]] = {
    "sqlite3.connect": lambda database: audit.parse_database(database)[0],
    "_winapi.CopyFile2": os.fsdecode,
}
SOURCE_ENDINGS = (".py", ".pyc")  # ComfyUI too keeps running the code that it has imported.
FILE_EVENTS = frozenset(("open", "os.listdir", "os.scandir"))
LOCAL_PATH = re.compile(r"(?![\\/]{2})[^\n\0]{2,260}")  # A network path would make Windows contact its host.
FILE_ENDING = re.compile(r"\.[A-Za-z]+$")
NAMING_MODULES = ("nodes", "comfy_api.latest._ui")  # They draw the name of a preview from Python's generator.
FOREIGN_CALL = "uses ctypes or cffi in a Python older than 3.12"
MIN_COSTLY_SECONDS = 2.0  # It is CPU time, because runtimes such as ONNX allocate nothing through PyTorch.


@dataclasses.dataclass
class Activity:
    has_used_gpu: bool = False
    is_costly: bool = False
    may_list: bool = False  # Its class is known to list a model folder only to find the files that it names.
    has_seeded: bool = False  # It has called torch.manual_seed.
    seeded: set[str] = dataclasses.field(default_factory=set)  # The other global generators that it has seeded.
    # Python's generator still has this state if the node has drawn nothing but the names of previews.
    state_after_names: tuple[Any, ...] = dataclasses.field(default_factory=random.getstate)
    has_sent_message: bool = False  # To ComfyUI's page.
    read: file_stamps.Stamps = dataclasses.field(default_factory=dict)
    named: file_stamps.Stamps = dataclasses.field(default_factory=dict)  # Paths in its inputs, and listed folders.
    written: set[str] = dataclasses.field(default_factory=set)  # In the child's own temp or output folder.
    denied: str = ""  # A denied file access by native code. It completes "the node".
    unverified: str = ""  # In a guest: a file or a folder of its own PC that a pack has tried to read.
    lacked: str = ""  # In a guest: the latest model or folder that a pack has looked for, if that is missing.
    unsupplied: str = ""  # In a guest: a model that it has looked for, and that the job does not name.


class NodeWatch:
    """Its hooks stay until the process ends. They also see the files of a node's own threads."""

    def __init__(
        self,
        packs: Sequence[str],
        own_folders: Sequence[str],
        is_supplied: Callable[[str], bool] | None = None,
        used_files: pack_files.UsedFiles | None = None,
    ) -> None:
        """packs has the paths of the node packs. The files in own_folders belong to this process.

        In a guest, is_supplied recognises the files that equal those of the job's sender, and used_files collects those
        that the sender compares afterwards.
        """
        self._is_supplied = is_supplied
        self.unverified = ""  # The latest Activity.unverified, because a pack may keep what it has read.
        self.used_files = used_files
        self._running = threading.local()
        self._node_activity: Activity | None = None  # Unlike _activity, it is the same for all threads.
        self._native_calls = NativeCalls(self)
        self._packs = tuple({form for path in packs for form in (path, os.path.realpath(path))})
        self._ignored = (*SYSTEM_FOLDERS, *(os.path.realpath(folder) for folder in own_folders if folder))
        self._backend = torch.xpu if comfy.model_management.get_torch_device().type == "xpu" else torch.cuda
        self._reset_peak = self._backend.reset_peak_memory_stats
        sys.addaudithook(self._audit)
        self._follow(folder_paths, "get_full_path", self._note_read)  # Native code then opens that file.
        if is_supplied is not None:
            self._follow_model_searches()
        self._follow(torch, "manual_seed", lambda activity, _: setattr(activity, "has_seeded", True))
        self._follow(random, "seed", lambda activity, _: activity.seeded.add("python"))
        self._follow_names()
        self._follow(np.random, "seed", lambda activity, _: activity.seeded.add("numpy"))
        # A node that resets the peak would hide its allocations.
        self._follow(self._backend, "reset_peak_memory_stats", lambda each, _: setattr(each, "has_used_gpu", True))

    @property
    def _activity(self) -> Activity | None:
        return vars(self._running).get("activity")

    @contextlib.contextmanager
    def watching(self, texts: Iterable[str], may_list: bool = False) -> Iterator[Activity]:
        """texts are the node's inputs that may be paths, which native code would open unseen."""
        activity = self._running.activity = Activity(may_list=may_list)
        for text in filter(LOCAL_PATH.fullmatch, texts):
            path = os.path.join(folder_paths.get_input_directory(), text)
            activity.named.update({path: stamp} if (stamp := file_stamps.stamp(path)) else {})
        start = time.process_time()
        has_allocated = self._watch_gpu_memory()
        try:
            yield activity
        finally:
            self._running.activity = None
            activity.has_used_gpu |= has_allocated()
            activity.is_costly = activity.has_used_gpu or time.process_time() - start > MIN_COSTLY_SECONDS

    def _watch_gpu_memory(self) -> Callable[[], bool]:
        """Returns a function that tells whether GPU memory has been allocated since this call."""
        device_type = comfy.model_management.get_torch_device().type
        if device_type == "mps":  # It records no peak, so a node that fits into the cache and frees all is missed.
            counters = (torch.mps.current_allocated_memory, torch.mps.driver_allocated_memory)
            counts = [count() for count in counters]
            return lambda: [count() for count in counters] != counts
        if device_type not in ("cuda", "xpu"):
            return lambda: False
        self._reset_peak()
        before = self._backend.memory_allocated()
        return lambda: bool(self._backend.max_memory_allocated() > before)

    @contextlib.contextmanager
    def watching_pack_code(self) -> Iterator[None]:
        """Also observes native calls, and all threads. Use it inside watching."""
        self._node_activity = self._activity
        try:
            with self._native_calls.watching():
                yield
        finally:
            self._node_activity = None

    def note_status(self, frame: types.FrameType, path: str) -> None:
        """ComfyUI's search for a file counts too, because a pack may ask for any name."""
        is_of_pack = self._is_called_by_pack(frame)
        is_search = self._activity is not None and self._find_calling_file(frame) == folder_paths.__file__
        if (activity := self._node_activity) and (is_of_pack or is_search):
            self._note_file(activity, path, is_of_pack)

    def note_native_read(self, frame: types.FrameType, path: str) -> None:
        if (activity := self._node_activity) and self._is_called_by_pack(frame):
            self._note_file(activity, path, is_of_pack=True)

    def note_native_folder(self, frame: types.FrameType, path: str) -> None:
        if (activity := self._node_activity) and self._is_called_by_pack(frame):
            self._note_folder(activity, path, is_opened=True)

    def note_native_write(self, frame: types.FrameType, path: str) -> None:
        """Raises the confinement's error outside the writable folders, as a write by Python code does."""
        if (activity := self._node_activity) and self._is_called_by_pack(frame) and not path.endswith(SOURCE_ENDINGS):
            try:
                sys.audit("open", path, "w", os.O_WRONLY)
            except PermissionError as error:
                activity.denied = str(error)  # The confinement reports a denial only to its own thread.
                raise
            self._note_write(activity, path)

    def note_native_denial(self, frame: types.FrameType, function: str, path: str) -> None:
        if (activity := self._node_activity) and self._is_called_by_pack(frame):
            activity.denied = f"tried to access {path or 'a file'} through the native function {function}"

    def note_foreign_call(self, frame: types.FrameType) -> None:
        """Raises an error, because no system may be there to deny a write."""
        if (activity := self._node_activity) and self._is_called_by_pack(frame):
            activity.denied = FOREIGN_CALL  # The node may catch the error.
            raise MustStay(f"{FOREIGN_CALL}, which only ComfyUI may do")

    def note_message(self, event: Any, data: Any) -> None:
        """Previews and the texts of a progress bar have numbers instead of names."""
        is_progress = not isinstance(event, str) or "progress" in event or isinstance(data, dict) and "progress" in data
        if (activity := self._activity) and not is_progress:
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

    def _follow_names(self) -> None:
        original = random.choice

        @functools.wraps(original)
        def choice(seq: Any) -> Any:
            activity = self._activity if sys._getframe(1).f_globals.get("__name__") in NAMING_MODULES else None
            if activity is None or random.getstate() != activity.state_after_names:
                return original(seq)
            chosen = original(seq)
            activity.state_after_names = random.getstate()
            return chosen

        vars(random)["choice"] = choice

    def _follow_model_searches(self) -> None:
        """A guest's folders have only the job's models, so a search may end differently than on the sender's PC."""
        find_path = folder_paths.get_full_path
        list_names = folder_paths.get_filename_list

        def get_full_path(folder_name: str, filename: str) -> Any:
            path = find_path(folder_name, filename)
            if path is None and (activity := self._activity):
                activity.unsupplied = filename
                if self._find_caller() == provenance.PACK:
                    self._note_unverified(activity, filename)
            return path

        def get_filename_list(folder_name: str) -> Any:
            if (activity := self._activity) and not activity.may_list and self._find_caller() == provenance.PACK:
                self._note_unverified(activity, f"the folder {folder_name}")
            return list_names(folder_name)

        folder_paths.get_full_path = get_full_path
        folder_paths.get_filename_list = get_filename_list

    def _audit(self, event: str, arguments: tuple[Any, ...]) -> None:
        if event in READING_EVENTS and (source := READING_EVENTS[event](arguments[0])):
            event = "open"
            arguments = source, "r", os.O_RDONLY
        if event not in FILE_EVENTS or isinstance(arguments[0], int):
            return
        if (activity := self._activity or self._node_activity) is None:
            return
        path = os.path.abspath(os.fsdecode(arguments[0] or os.curdir))
        if path.endswith(SOURCE_ENDINGS) or not (caller := self._find_caller()):
            return
        if caller != provenance.PACK and self._activity is None:
            return
        is_writing = event == "open" and arguments[2] & WRITING_FLAGS
        if caller == provenance.PACK and not is_writing and self._is_unverified(path):
            self._note_unverified_path(activity, path)
        if event != "open":
            if caller == provenance.PACK and not path.startswith(self._ignored):
                activity.named.setdefault(path, file_stamps.stamp(path))
        elif not arguments[2] & WRITING_FLAGS:
            self._note_read(activity, path)
        elif caller == provenance.PACK or _is_in(folder_paths.get_output_directory(), path):
            self._note_write(activity, path)

    def _note_write(self, activity: Activity, path: str) -> None:
        """A guest may write into its output folder, which is a scratch folder."""
        if _is_in(folder_paths.get_temp_directory(), path) or _is_in(folder_paths.get_output_directory(), path):
            activity.written.add(path)

    def _note_file(self, activity: Activity, path: str, is_of_pack: bool) -> None:
        """Most folders count only by their existence, because resolving a path asks about each of its ancestors."""
        if os.path.isdir(path):
            self._note_read(activity, file_stamps.name_existence(path))
            if is_of_pack:
                self._note_folder(activity, path, is_opened=False)
        elif not path.endswith(SOURCE_ENDINGS):
            if is_of_pack and self._is_unverified(path):
                self._note_unverified_path(activity, path)
            self._note_read(activity, path)

    def _note_folder(self, activity: Activity, folder: str, is_opened: bool) -> None:
        """Notes the files of a model directory, or of a folder that native code has got. It may read them unseen."""
        if self.used_files:
            self.used_files.note_folder(folder, is_opened)
        elif is_opened or pack_files.is_model_directory(folder):
            for path in (folder, *filter(os.path.isfile, pack_files.list_folder(folder))):
                self._note_read(activity, path)

    def _note_unverified_path(self, activity: Activity, path: str) -> None:
        if not (name := self.used_files.note(path) if self.used_files else ""):
            self._note_unverified(activity, os.path.basename(path))
        elif file_stamps.MODEL_FILE.fullmatch(os.path.basename(path)) or not FILE_ENDING.search(path):
            activity.lacked = "" if os.path.exists(path) else name

    def _note_unverified(self, activity: Activity, name: str) -> None:
        self.unverified = activity.unverified = name

    def _is_unverified(self, path: str) -> bool:
        if self._is_supplied is None or self._is_supplied(path) or path.startswith(SYSTEM_FOLDERS):
            return False
        if os.path.realpath(path).startswith(self._ignored):  # The empty folders there stand for the sender's.
            return not os.path.isfile(path)
        return provenance.find_file_origin(path) in (provenance.PACK, provenance.COMFYUI_NODES)

    def _note_read(self, activity: Activity, path: str | None) -> None:
        if path and path not in activity.read and not os.path.realpath(path).startswith(self._ignored):
            activity.read[path] = file_stamps.stamp(path)
            is_model = file_stamps.MODEL_FILE.fullmatch(os.path.basename(path))
            if self.used_files and is_model and self._is_unverified(path):  # ComfyUI's code may read it for a pack.
                self.used_files.note(path)

    def _is_called_by_pack(self, frame: types.FrameType) -> bool:
        return self._find_caller(frame) == provenance.PACK

    def _find_caller(self, frame: types.FrameType | None = None) -> str:
        """Returns the origin of the node's code that opens a file, perhaps through a library. An import gives "".

        The search starts at frame, or else at the code that has called the calling hook.
        """
        file = self._find_calling_file(frame or sys._getframe(1).f_back)
        origin = provenance.find_file_origin(file) if file else ""
        return origin if origin != provenance.PACK or file.startswith(self._packs) else ""

    def _find_calling_file(self, start: types.FrameType | None) -> str:
        for frame, _ in traceback.walk_stack(start) if start else ():
            file = frame.f_code.co_filename
            origin = provenance.find_file_origin(file)
            if origin == provenance.DISTORCH or file.startswith("<frozen importlib"):
                break
            if origin not in (provenance.TORCH, provenance.LIBRARY):
                return file
        return ""


def _is_in(folder: str, path: str) -> bool:
    return path.startswith(os.path.join(folder, ""))
