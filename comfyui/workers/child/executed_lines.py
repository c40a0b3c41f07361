# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""Records the lines that a guest's node executes in those files of ComfyUI that differ from the sender's."""

from __future__ import annotations

import contextlib
import functools
import inspect
import json
import os
import types
from collections.abc import Iterator, Mapping

from ...node_outputs.must_stay import MustStay
from ...node_outputs.variables import tracing
from ...node_outputs.variables.accesses import COMPILED_MARK
from ..planning import functions, sources
from ..planning.functions import Executed

# These schedule nodes and move weights. Their lines depend on what is loaded already, and not on the prompt.
IGNORED_FILES = (
    "execution.py",
    "comfy_execution/",
    *(f"comfy/{name}.py" for name in ("memory_management", "model_management", "model_prefetch", "pinned_memory")),
)
PATCHER_FILE = "comfy/model_patcher.py"
IGNORED_PATCHER_METHODS = tuple(
    f".{name}" for name in "__del__ _load_list detach load partially_load partially_unload unpatch_model".split()
)
COMPILED = "the output of torch.compile"  # It stands for a file, because the inlined functions do not run.


class ExecutedLines:
    """The tracing.Listener of one node. Any thread may call it."""

    def __init__(self, senders_files: Mapping[str, str]) -> None:
        """senders_files is the sender's functions.digest_files. It is empty if both PCs have the same sources."""
        self._senders_files = senders_files
        if senders_files:
            _list_names()  # Its time must not make a node seem costly.
        self._lines: dict[tuple[str, int], None] = {}  # Each file and line, in the order of their first execution.
        self._compared_count: int | None = None

    @contextlib.contextmanager
    def recording(self) -> Iterator[None]:
        try:
            with tracing.reporting(self) if self._senders_files else contextlib.nullcontext():
                yield
        except tracing.Unavailable:
            raise MustStay("cannot be observed, because other tools use Python's hooks for debuggers") from None

    def note_compared(self) -> None:
        """Is called at each step that a shortened repeat sends. The lines after the last one prove nothing."""
        self._compared_count = len(self._lines)

    def encode(self) -> bytes:
        """Returns the payload of a messages.CodeExecuted, or b"" if there is nothing to report."""
        found: dict[tuple[str, str, str], list[int]] = {}
        for file, line in list(self._lines)[: self._compared_count]:
            name, digest = next(((f.name, f.digest) for f in functions.list_own(file) if line in f.lines), ("code", ""))
            if file != PATCHER_FILE or not name.endswith(IGNORED_PATCHER_METHODS):
                found.setdefault((file, name, digest), []).append(line)
        return json.dumps([Executed(*key, lines) for key, lines in found.items()]).encode() if found else b""

    def needs_lines(self, code: types.CodeType) -> bool:
        """The body of a module or of a class runs only at its import, and defines every function in it."""
        file = _name_file(code.co_filename)
        is_function = bool(code.co_flags & inspect.CO_OPTIMIZED)
        return is_function and bool(file) and self._senders_files.get(file) != functions.digest_files()[file]

    def note_call(self, frame: types.FrameType) -> bool:
        if any(name.startswith(COMPILED_MARK) for name in frame.f_code.co_names):
            self._lines[COMPILED, 0] = None
        return self.note_line(frame)

    def note_line(self, frame: types.FrameType) -> bool:
        code = frame.f_code
        if self.needs_lines(code):
            self._lines[_name_file(code.co_filename), frame.f_lineno or code.co_firstlineno] = None
        return False


@functools.cache
def _name_file(path: str) -> str:
    """Returns the name of a file among ComfyUI's sources, or "" if its lines do not count."""
    return _list_names().get(_resolve(path), "")


@functools.cache
def _list_names() -> dict[str, str]:
    counted = (name for name in functions.digest_files() if not name.startswith(IGNORED_FILES))
    return {_resolve(os.path.join(sources.find_root(), name)): name for name in counted}


def _resolve(path: str) -> str:
    return os.path.normcase(os.path.realpath(path))
