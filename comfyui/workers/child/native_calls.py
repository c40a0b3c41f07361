# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""Finds the file accesses that raise no audit event: calls into native libraries, and questions such as os.stat.

A call into a native library with a path counts as an access to that path. Python 3.12 and later report each call with
its first argument (sys.monitoring). Older versions report only the calls of built-in functions, without arguments
(sys.setprofile). So the paths among the caller's variables count too. Those versions report no call of a native class
or of a Cython function, so a function that names one is taken to read the paths that it has when it returns. They
report no call through ctypes or cffi either, so a function that names such a library ends the job.
"""

from __future__ import annotations

import collections
import contextlib
import ctypes
import enum
import errno
import functools
import os
import pathlib
import re
import sys
import threading
import types
from collections.abc import Callable, Collection, Iterator
from typing import Any, NamedTuple, Protocol, cast

from ...comfy_internals.host import provenance
from ...node_outputs.must_stay import MustStay

# It matches functions of posix, nt and DirEntry. On Windows, os.path uses the last ones instead of stat.
STATUS_FUNCTION = re.compile(r"l?stat|access|readlink|_path_(is(dir|file|link|junction)|l?exists)")
# These match the names of native functions and classes, such as imwrite, VideoWriter and serialize_file.
WRITING_NAME = re.compile(r"write|save|export|(?<!de)serialize|dump(?!s)", re.IGNORECASE)
READING_NAME = re.compile(r"read|load|capture", re.IGNORECASE)
FILE_NAME = re.compile(r"[^\n\0]{1,1024}\.[A-Za-z]\w{0,11}")
FOLDER_NAME = re.compile(r"(?=.*[/\\])[^\n\0]{2,1024}")  # A single word is too often no path.
ARRAY_LIBRARIES = ("numpy", "torch")  # Their operations are too many to inspect, and they raise errors for files.
MAX_REPEATS = 64  # After so many calls without a new path, a call site is not inspected for the rest of the node.
TOOL_IDS = (2, 1, 4, 3)  # The first of these ids that is free in sys.monitoring is used.
ERRNO_FUNCTIONS = {"linux": (None, "__errno_location"), "win32": ("ucrtbase", "_errno")}  # Each names its library.
PATH_TYPES = (str, bytes, pathlib.PurePath, os.DirEntry)
CTYPES_CLASSES = ("CDLL", "CFuncPtr", "LibraryLoader")
PROFILED_TYPES = (types.BuiltinFunctionType, types.MethodDescriptorType)  # sys.setprofile reports their calls.
LIBRARY_CALLERS = (provenance.PACK, provenance.LIBRARY)


class Callee(enum.Enum):
    STATUS = enum.auto()  # See STATUS_FUNCTION.
    NATIVE = enum.auto()  # A library's compiled code.
    OTHER = enum.auto()  # Python code, or an array library. It may pass its first argument on to native code.
    STANDARD = enum.auto()  # The standard library, which raises audit events.


class Listener(Protocol):
    """frame has made the call. Paths are absolute."""

    def note_status(self, frame: types.FrameType, path: str) -> None: ...

    def note_native_read(self, frame: types.FrameType, path: str) -> None: ...

    def note_native_folder(self, frame: types.FrameType, path: str) -> None:
        """Follows note_native_read if a folder is the first argument of compiled code."""

    def note_native_write(self, frame: types.FrameType, path: str) -> None:
        """May raise an error, which prevents the call."""

    def note_native_denial(self, frame: types.FrameType, function: str, path: str) -> None:
        """path is "" if the function's first argument is no path."""

    def note_foreign_call(self, frame: types.FrameType) -> None:
        """frame may call through ctypes or cffi unseen. It may raise an error, which prevents that."""


class _Named(NamedTuple):
    """The native code that a function names, and whose calls sys.setprofile does not report."""

    has_foreign: bool  # It uses ctypes or cffi.
    has_compiled: bool


class _ThreadState(threading.local):
    def __init__(self) -> None:
        self.joined = (0, "")  # The latest result of os.path.join, after the id of the frame that has received it.
        self.pending = ""  # The name of the running native function, if errno was cleared for it.
        self.pending_path = ""  # Its first argument, if that is a path.
        self.errno = _locate_errno()


class NativeCalls:
    """Its hooks stay until the process ends. They see all threads, after launch.forward_thread_hooks."""

    def __init__(self, listener: Listener) -> None:
        self._listener = listener
        self._thread = _ThreadState()
        self._is_watching = False
        self._seen: set[tuple[str, str]] = set()  # The functions and paths that the running node has used.
        self._repeats: collections.Counter[tuple[int, int]] = collections.Counter()  # By code id and offset.
        self._named: dict[tuple[types.CodeType, str], _Named] = {}  # By a function and its event "call" or "return".

    @contextlib.contextmanager
    def watching(self) -> Iterator[None]:
        """Surrounds one node."""
        self._seen = set()
        self._repeats = collections.Counter()
        previous = sys.getprofile()
        threads_previous = threading.getprofile()
        if self._monitoring is None:
            threading.setprofile(self._on_thread_event)
            sys.setprofile(self._on_profile_event)
        self._is_watching = True
        try:
            yield
        finally:
            self._is_watching = False
            if self._monitoring is None:
                sys.setprofile(previous)
                threading.setprofile(threads_previous)

    @functools.cached_property
    def _monitoring(self) -> Any:
        """sys.monitoring with the installed hooks, or None. They stay on, because each change recompiles all code."""
        monitoring: Any = getattr(sys, "monitoring", None)
        tool = next((each for each in TOOL_IDS if monitoring and monitoring.get_tool(each) is None), None)
        if tool is None:
            return None
        events = monitoring.events
        monitoring.use_tool_id(tool, "distorch files")
        monitoring.register_callback(tool, events.CALL, functools.partial(self._on_call, monitoring.DISABLE))
        monitoring.register_callback(tool, events.C_RETURN, self._on_native_return)
        monitoring.register_callback(tool, events.C_RAISE, self._on_native_return)
        monitoring.register_callback(tool, events.PY_RETURN, self._on_join)
        monitoring.set_local_events(tool, os.path.join.__code__, events.PY_RETURN)
        monitoring.set_events(tool, events.CALL)
        return monitoring

    def _on_call(self, disable: object, code: types.CodeType, offset: int, callee: Any, first: Any) -> object:
        """Returns disable for a call site that cannot access a file, which then runs at full speed."""
        origin = provenance.find_file_origin(code.co_filename)
        if origin == provenance.DISTORCH or code.co_filename.startswith("<frozen importlib"):
            return disable
        kind, name = classify(callee)
        if _may_access(origin, kind, first):
            if self._is_watching:
                self._inspect(sys._getframe(1), kind, name, first)
            return None
        return disable if origin not in LIBRARY_CALLERS or name in code.co_names else None  # A variable may change.

    def _on_native_return(self, *_: object) -> None:
        if self._thread.pending:
            self._check_errno(sys._getframe(1))

    def _on_join(self, code: types.CodeType, offset: int, path: Any) -> None:
        self._thread.joined = id(sys._getframe(1).f_back), path

    def _on_thread_event(self, frame: types.FrameType, event: str, value: Any) -> None:
        """A thread keeps this hook after its node, unless it raises an error. So a denial only voids the job here."""
        if self._is_watching:
            with contextlib.suppress(OSError, MustStay):
                self._on_profile_event(frame, event, value)

    def _on_profile_event(self, frame: types.FrameType, event: str, value: Any) -> None:
        if event == "c_call":
            origin = provenance.find_file_origin(frame.f_code.co_filename)
            if origin not in LIBRARY_CALLERS and not STATUS_FUNCTION.fullmatch(value.__name__):
                return
            kind, name = classify(value)
            if _may_access(origin, kind, None):
                self._inspect(frame, kind, name, value.__self__)
        elif event == "return":
            if frame.f_code is os.path.join.__code__:
                self._thread.joined = id(frame.f_back), value
            else:
                self._note_unreported_calls(frame, event)
        elif event == "call":
            self._note_unreported_calls(frame, event)
            caller = frame.f_back
            if caller and provenance.find_file_origin(caller.f_code.co_filename) == provenance.PACK:
                code = frame.f_code
                if code.co_argcount and not _is_standard(frame.f_globals.get("__name__")):
                    self._inspect(caller, Callee.OTHER, code.co_name, frame.f_locals.get(code.co_varnames[0]))
        elif self._thread.pending:
            self._check_errno(frame)

    def _note_unreported_calls(self, frame: types.FrameType, event: str) -> None:
        """Is called when a function starts, and again when it returns, because it has more variables then."""
        code = frame.f_code
        if (named := self._named.get((code, event))) is None:
            is_caller = provenance.find_file_origin(code.co_filename) in LIBRARY_CALLERS
            is_function = is_caller and frame.f_locals is not frame.f_globals
            named = self._named[code, event] = _find_named(frame) if is_function else _Named(False, False)
        if named.has_foreign:
            self._listener.note_foreign_call(frame)
        if named.has_compiled and event == "return":
            site = id(code), frame.f_lasti
            self._repeats[site] += 1
            for path in self._list_texts(frame) if self._repeats[site] <= MAX_REPEATS else ():
                if _may_be_local_file(path):
                    self._listener.note_native_read(frame, os.path.abspath(path))

    def _inspect(self, frame: types.FrameType, kind: Callee, name: str, first: Any) -> None:
        site = id(frame.f_code), frame.f_lasti
        given = _decode(first)
        if not given and (kind is Callee.OTHER or self._repeats[site] >= MAX_REPEATS):
            return
        if kind is Callee.STATUS:
            for path in [given] if given else self._list_texts(frame):
                self._listener.note_status(frame, os.path.abspath(path))
            return
        self._repeats[site] += 1
        has_path = _is_path_argument(kind, name, given)
        if has_path and self._is_new(name, given, site):
            self._note_access(frame, kind, name, given, is_argument=True)
        if kind is Callee.NATIVE and self._repeats[site] < MAX_REPEATS:
            is_complete = has_path and WRITING_NAME.search(name)  # The other paths are not written.
            for path in () if is_complete else filter(_may_be_local_file, self._list_texts(frame)):
                if self._is_new(name, path, site):
                    self._note_access(frame, kind, name, path, is_argument=False)
            if self._thread.errno is not None:
                self._thread.pending = name or "a function"
                self._thread.pending_path = os.path.abspath(given) if has_path else ""
                self._thread.errno.value = 0

    def _is_new(self, name: str, path: str, site: tuple[int, int]) -> bool:
        if (name, path) in self._seen:
            return False
        self._seen.add((name, path))
        self._repeats[site] = 0
        return True

    def _note_access(self, frame: types.FrameType, kind: Callee, name: str, path: str, is_argument: bool) -> None:
        """A function whose name tells nothing is taken to create a missing file, and to read an existing one."""
        may_create = is_argument and not READING_NAME.search(name) and not os.path.exists(path)
        is_folder = os.path.isdir(path)
        if kind is Callee.NATIVE and (may_create or WRITING_NAME.search(name) and (is_argument or not is_folder)):
            self._listener.note_native_write(frame, os.path.abspath(path))
        else:
            self._listener.note_native_read(frame, os.path.abspath(path))
            if kind is Callee.NATIVE and is_argument and is_folder:
                self._listener.note_native_folder(frame, os.path.abspath(path))

    def _list_texts(self, frame: types.FrameType) -> list[str]:
        """Returns the texts and paths in a frame's variables and constants, and in the members that it names."""
        code = frame.f_code
        variables = dict(frame.f_locals) if frame.f_locals is not frame.f_globals else {}
        values = [*variables.values(), *code.co_consts, *map(frame.f_globals.get, code.co_names)]
        names = dict.fromkeys([*code.co_names, *(each for each in code.co_consts if type(each) is str)])
        values += [member for members in map(_read_members, values) for member in _select(members, names)]
        receiver, joined = self._thread.joined
        return list(filter(None, map(_decode, [*values, joined] if receiver == id(frame) else values)))

    def _check_errno(self, frame: types.FrameType) -> None:
        """The system's denial leaves EACCES in errno, even if the library ignores it, and whatever the path was."""
        thread = self._thread
        is_denied = thread.errno is not None and thread.errno.value == errno.EACCES
        name = thread.pending
        thread.pending = ""
        if is_denied:
            self._listener.note_native_denial(frame, name, thread.pending_path)


def classify(callee: Any) -> tuple[Callee, str]:
    """Returns the kind and the name of a callable. It runs no Python code of that object."""
    kind = type(callee)
    if kind is types.MethodType:
        return classify(callee.__func__)
    if kind is functools.partial:
        return classify(callee.func)
    if kind is types.FunctionType:
        return Callee.STANDARD if _is_standard(callee.__module__) else Callee.OTHER, callee.__name__
    if issubclass(kind, type):
        constructor = callee.__new__ if callee.__init__ is object.__init__ else callee.__init__
        return classify(constructor)[0], callee.__name__
    if not callable(callee) or isinstance(kind.__call__, types.FunctionType):
        return Callee.OTHER, ""
    name = str(getattr(callee, "__name__", ""))
    package = str(_find_module(callee)).partition(".")[0]
    if package in ("posix", "nt") and STATUS_FUNCTION.fullmatch(name):
        return Callee.STATUS, name
    if package in ARRAY_LIBRARIES:
        return Callee.OTHER, name
    is_from_ctypes = any(base.__name__ == "CFuncPtr" for base in kind.__mro__)
    return Callee.NATIVE if is_from_ctypes or not _is_standard(package) else Callee.STANDARD, name


def _find_named(frame: types.FrameType) -> _Named:
    """Searches a function's variables, and their members that it names, as in library.models.Whisper or self.dll."""
    names = frame.f_code.co_names
    pending = [*frame.f_locals.values(), *map(frame.f_globals.get, names)]
    found: dict[int, Any] = {}
    while pending:
        value = pending.pop()
        if id(value) not in found:
            found[id(value)] = value
            has_class_members = provenance.find_origin(type(value)) in LIBRARY_CALLERS
            for owner in (value, type(value)) if has_class_members else (value,):
                pending += _select(_read_members(owner), names)
    unprofiled = (value for value in found.values() if not issubclass(type(value), PROFILED_TYPES))
    has_compiled = any(classify(value)[0] is Callee.NATIVE for value in unprofiled)
    return _Named(any(map(_is_foreign, found.values())), has_compiled)


def _is_foreign(value: Any) -> bool:
    """Returns whether a value is a library or a function of ctypes or cffi, or the class that loads one."""
    cls = value if issubclass(type(value), type) else type(value)
    return any(base.__name__ in CTYPES_CLASSES for base in cls.__mro__) or "cffi" in str(cls.__module__)


def _find_module(callee: Any) -> object:
    """Returns the name of the module of a native callable, or "". OpenCV's have none, and Cython's a descriptor."""
    if isinstance(callee, (types.MethodDescriptorType, types.WrapperDescriptorType, types.MethodWrapperType)):
        return callee.__objclass__.__module__
    if not isinstance(callee, types.BuiltinFunctionType):
        return type(callee).__module__
    owner = callee.__self__
    if callee.__module__ or owner is None:
        return callee.__module__ or ""
    cls = owner if isinstance(owner, type) else type(owner)
    return next((base for base in cls.__mro__ if callee.__name__ in vars(base)), cls).__module__


def _is_standard(module: object) -> bool:
    return str(module).partition(".")[0] in sys.stdlib_module_names


def _may_access(origin: str, kind: Callee, first: Any) -> bool:
    """origin is that of the caller's file."""
    if kind is Callee.NATIVE:
        return origin in LIBRARY_CALLERS
    if kind is Callee.OTHER:
        return origin == provenance.PACK and issubclass(type(first), PATH_TYPES)
    return kind is Callee.STATUS


def _decode(value: Any) -> str:
    """Returns "" for a value that cannot be a path."""
    if not issubclass(type(value), PATH_TYPES) or isinstance(value, (str, bytes)) and len(value) > 4096:
        return ""
    with contextlib.suppress(UnicodeError):
        text = os.fsdecode(value)
        return "" if "\0" in text else text
    return ""


def _read_members(value: Any) -> dict[Any, Any]:
    """Returns the entries of a dictionary, or the attributes that an object, a class or a module stores itself."""
    if issubclass(type(value), dict):
        return cast("dict[Any, Any]", value)
    if issubclass(type(value), type):
        return dict(vars(value))
    with contextlib.suppress(AttributeError, TypeError):
        members = object.__getattribute__(value, "__dict__")
        return members if type(members) is dict else {}
    return {}


def _select(members: dict[Any, Any], names: Collection[str]) -> list[Any]:
    """Returns the members that have one of some names. It iterates over the smaller of the two collections."""
    if dict.__len__(members) < len(names):
        return [value for name, value in list(dict.items(members)) if type(name) is str and name in names]
    return [dict.get(members, name) for name in names]


def _is_path_argument(kind: Callee, name: str, text: str) -> bool:
    """Most texts that a function gets are no paths, so its name or the file's existence must suggest one."""
    if kind is not Callee.NATIVE:
        return _may_be_local_file(text) and os.path.exists(text)
    is_named = os.path.isabs(text) or FILE_NAME.fullmatch(text) is not None
    return is_named and bool(WRITING_NAME.search(name) or READING_NAME.search(name)) or _may_be_local_file(text)


def _may_be_local_file(text: str) -> bool:
    """Accepts a folder too. A variable may hold any text, and a network path would make Windows contact its host."""
    if set(text[:2]) <= set("/\\"):
        return False
    if FOLDER_NAME.fullmatch(text) and os.path.isdir(text):
        return True
    if not FILE_NAME.fullmatch(text):
        return False
    return os.path.isfile(text) or os.path.isabs(text) and not os.path.exists(text)


def _locate_errno() -> ctypes.c_int | None:
    """Returns the calling thread's errno on Linux and Windows. Other systems deny nothing.

    On Windows, Python shares it with the libraries that load the Universal C Runtime as a DLL.
    """
    if sys.platform not in ERRNO_FUNCTIONS:
        return None
    library, name = ERRNO_FUNCTIONS[sys.platform]
    locate: Callable[[], int] = ctypes.CFUNCTYPE(ctypes.c_void_p)((name, ctypes.CDLL(library)))
    return ctypes.c_int.from_address(locate())
