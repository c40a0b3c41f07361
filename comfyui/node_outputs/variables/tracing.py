# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""Reports the functions and the lines that Python executes, without disturbing a debugger.

From Python 3.12 on, sys.monitoring does so for all threads, and a line that has been reported costs nothing. Older
versions use sys.settrace, which sees the calling thread, and the threads that have started with a hook. Such a thread
passes its events on to the present hook of the module threading.
"""

from __future__ import annotations

import contextlib
import sys
import threading
import types
from collections.abc import Iterator
from typing import Any, Protocol

import torch

TOOL_IDS = (4, 3, 2, 1)  # Python reserves the first two for no kind of tool.


class Unavailable(Exception):
    """Other tools use Python's hooks, so some lines were not reported."""


class Listener(Protocol):
    """Its methods must raise no error. Both note methods return False if they need that event no longer."""

    def needs_lines(self, code: types.CodeType) -> bool: ...

    def note_call(self, frame: types.FrameType) -> bool: ...

    def note_line(self, frame: types.FrameType) -> bool: ...


def reporting(listener: Listener) -> contextlib.AbstractContextManager[None]:
    """Returns a context in which listener gets the events. It raises Unavailable."""
    monitoring = getattr(sys, "monitoring", None)
    return _tracing(listener) if monitoring is None else _monitoring(monitoring, listener)


@contextlib.contextmanager
def _monitoring(monitoring: Any, listener: Listener) -> Iterator[None]:
    events = monitoring.events
    tool = next((tool for tool in TOOL_IDS if monitoring.get_tool(tool) is None), None)
    if tool is None:
        raise Unavailable

    def on_call(code: types.CodeType, _: int) -> Any:
        if listener.needs_lines(code):
            with contextlib.suppress(ValueError):  # Another thread may get here after the context has ended.
                monitoring.set_local_events(tool, code, events.LINE)
        return None if listener.note_call(sys._getframe(1)) else monitoring.DISABLE

    def on_line(*_: Any) -> Any:
        return None if listener.note_line(sys._getframe(1)) else monitoring.DISABLE

    callbacks = {events.PY_START: on_call, events.PY_RESUME: on_call, events.LINE: on_line}
    monitoring.use_tool_id(tool, "distorch")
    try:
        for event, callback in callbacks.items():
            monitoring.register_callback(tool, event, callback)
        monitoring.set_events(tool, events.PY_START | events.PY_RESUME)
        monitoring.restart_events()
        yield
    finally:
        monitoring.set_events(tool, events.NO_EVENTS)
        for event in callbacks:
            monitoring.register_callback(tool, event, None)
        monitoring.free_tool_id(tool)


@contextlib.contextmanager
def _tracing(listener: Listener) -> Iterator[None]:
    previous = sys.gettrace()
    # A forwarder only passes events on to the present hook, so calling it would recurse.
    debugger = None if getattr(previous, "is_forwarder", False) else previous
    threads_debugger = threading.gettrace()
    note_call = listener.note_call
    note_line = listener.note_line
    if "torch._dynamo" in sys.modules:  # It would try to compile these too. Its import takes seconds.
        note_call = torch.compiler.disable(note_call)
        note_line = torch.compiler.disable(note_line)
    finished: dict[int, types.CodeType] = {}  # By id. It keeps those ids valid.
    finished_lines: set[tuple[int, int]] = set()
    has_ended = False

    def on_call(frame: types.FrameType, event: Any, argument: Any) -> Any:
        if has_ended:
            present = threading.gettrace()
            return present and present(frame, event, argument)
        code = frame.f_code
        if id(code) not in finished and not note_call(frame):
            finished[id(code)] = code
        other = debugger(frame, event, argument) if debugger else None
        return follow_lines(other) if listener.needs_lines(code) else other

    def follow_lines(other: Any) -> Any:
        def on_event(frame: types.FrameType, event: str, argument: Any) -> Any:
            nonlocal other
            line = (id(frame.f_code), frame.f_lineno)
            if event == "line" and line not in finished_lines and not note_line(frame):
                finished_lines.add(line)
            other = other and other(frame, event, argument)
            return on_event

        return on_event

    threading.settrace(on_call)
    sys.settrace(on_call)
    try:
        yield
        if sys.gettrace() is not on_call:
            raise Unavailable
    finally:
        sys.settrace(previous)
        threading.settrace(threads_debugger)
        has_ended = True
        vars(on_call)["is_forwarder"] = True
