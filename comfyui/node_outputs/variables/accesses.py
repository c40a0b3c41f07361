# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""Finds the variables that the executed code of one node names, and digests each one before it is first read.

A pack's code is followed line by line. ComfyUI's own code only has constants and the objects that packs have put into
its modules, so a function counts as a whole. So does a library's function, with the variables of libraries.py.
"""

from __future__ import annotations

import collections
import contextlib
import dataclasses
import functools
import importlib.util
import os
import sys
import threading
import types
from collections.abc import Callable, Collection, Iterable, Mapping
from typing import Any

import torch

from ..calls import pack_code
from . import bytecode, content, environment, labels, libraries, model_caches

MAX_VISITS = 8  # Of code whose variables depend on its arguments, as those of an inherited method do.
TORCH_FOLDER = os.path.join(os.path.dirname(torch.__file__), "")
HOOKED_CALLERS = ("execute", "get_output_data")  # The functions of ComfyUI's executor that call packs' hooks.
# torch.compile gives these prefixes to the global variables for a graph, and for each module whose code it has inlined.
COMPILED_MARK = "__compiled_fn"
TRACED_MARK = "__import_"
DRAWING_PREFIXES = ("rand", "normal", "bernoulli", "multinomial")  # Of PyTorch's functions.


@dataclasses.dataclass
class Variable:
    owner: Any  # See labels.read.
    name: str
    first_id: int  # Of its value when the node first named it. A reference would keep a replaced model in memory.
    before: content.Content | None = None  # It is set if the node has read that value.
    is_keyed: bool = True  # The node has only looked up single entries of it, and set them in a branch.
    is_lazy: bool = True  # Each assignment to it may be a lazy initialisation.
    initial: content.Content | None = None  # The first new value that the node has read from a variable that was None.
    is_split: bool = False  # It holds an object, each of whose attributes counts as a variable instead.
    blocks: set[bytecode.Block] = dataclasses.field(default_factory=set)  # Those that have assigned to it.

    @property
    def value(self) -> Any:
        return labels.read(self.owner, self.name)


class Program:
    """What is known about the code of this process. It outlasts the nodes."""

    def __init__(self, modules: labels.Modules, has_paths: bool) -> None:
        self.modules = modules
        self._has_paths = has_paths
        self._lines: dict[int, tuple[types.CodeType, dict[int, bytecode.Line]]] = {}  # By the id of each code.
        self._namespaces: dict[str, labels.Namespace] = {}  # Of the modules that nodes have reached, by __name__.

    def digest(self, value: Any) -> content.Content:
        return content.Content(value, self.modules, self._has_paths)

    def find_line(self, code: types.CodeType, number: int) -> bytecode.Line | None:
        if id(code) not in self._lines:
            self._lines[id(code)] = (code, bytecode.read_lines(code))
        return self._lines[id(code)][1].get(number)

    def add_module(self, namespace: labels.Namespace) -> str:
        """Returns the label of a module, and remembers it for name_class. It may not be in sys.modules."""
        if label := self.modules.name(namespace):
            self._namespaces[namespace["__name__"]] = namespace
        return label

    def name_class(self, cls: type) -> str:
        """Returns the label of a class, or "" if its module has no label or does not hold it."""
        name = str(vars(cls).get("__module__"))
        for namespace in (self._namespaces.get(name), labels.read_members(sys.modules.get(name))):
            if namespace and (module := self.modules.name(namespace)):
                owner: Any = namespace
                for part in cls.__qualname__.split("."):
                    owner = labels.read(owner, part)
                if owner is cls:
                    return labels.join(module, cls.__qualname__)
        return ""


class Accesses:
    """The tracing.Listener of one node. Any thread may call it."""

    def __init__(
        self, program: Program, instance: Any, ignored: Collection[threading.Thread], has_seeded: Callable[[], bool]
    ) -> None:
        """instance is None for one of ComfyUI's own nodes. has_seeded tells whether the node has seeded PyTorch."""
        self.variables: dict[str, Variable] = {}  # By label.
        self.seed = ""  # That of PyTorch's generator, if the node has read it before setting it.
        self.cache_bytes = 0  # The largest result of model_caches.read_request.
        self.environment: set[str] = set()  # The names of the environment variables that packs or libraries have read.
        self.has_drawn = False  # A pack's line may have drawn from that generator before the node has seeded it.
        self.obstacle = ""  # Completes a sentence about the node.
        self._program = program
        self._instance = instance
        self._ignored = {thread.ident for thread in ignored if thread.is_alive()}
        self._has_seeded = has_seeded
        self._lock = threading.RLock()
        self._is_finished = False
        self._visits: collections.Counter[tuple[int, int]] = collections.Counter()
        self._calls: collections.Counter[int] = collections.Counter()  # By the id of a library's code.
        self._imports: list[tuple[str, bytecode.Line]] = []
        self._class_labels: dict[type, str] = {}
        self._holders: dict[int, str] = {}  # By the id of a pack's object: the label of the first variable with it.
        self._read_attributes: set[str] = set()  # The names that lines have read, from any object.
        self._seen: set[int] = set()  # The objects that the present line has reached.
        self._has_class_variable = False  # The present line has named one.

    def note_entry(self, names: Collection[str]) -> None:
        """Notes the methods through which ComfyUI calls the node, because their closures may hold state."""
        for name in names:
            method = labels.read(type(self._instance), name)
            method = method.__func__ if type(method) in (staticmethod, classmethod) else method
            if type(method) is types.FunctionType:
                self._program.add_module(method.__globals__)
        self._visit(self._instance, bytecode.Line(attributes=set(names)))

    def needs_lines(self, code: types.CodeType) -> bool:
        return self._program.modules.is_pack_file(code.co_filename) and not pack_code.only_forwards(code)

    def note_call(self, frame: types.FrameType) -> bool:
        code = frame.f_code
        if code.co_name == "initial_seed" and code.co_filename.startswith(TORCH_FOLDER) and not self._has_seeded():
            self.seed = self.seed or str(torch.default_generator.initial_seed())
        if code is environment.LOOKUP:
            if key := environment.read_name(frame, self._program.modules):
                self._note(frame, lambda _: self.environment.add(key))
            return True
        if any(name.startswith(COMPILED_MARK) for name in code.co_names):
            return self._note(frame, self._visit_compiled)
        if self.needs_lines(code):  # Python reports the line of a lambda only in its first call.
            return self.note_line(frame)
        module = self._program.modules.name(frame.f_globals)
        if not labels.is_outside_packs(module):
            return False
        if labels.is_of_library(module):
            return self._note_library_call(frame)
        names = set(code.co_names)
        line = bytecode.Line(set(code.co_varnames[:1]), names, names)
        is_needed = self._note(frame, functools.partial(self._visit_frame, line=line))
        if code.co_name == model_caches.FUNCTION:  # Each condition has another size.
            self.cache_bytes = max(self.cache_bytes, model_caches.read_request(frame))
            return True
        return is_needed

    def _note_library_call(self, frame: types.FrameType) -> bool:
        """A function that an import calls often counts as the node's, because checking each call would be slow."""
        code = frame.f_code
        if threading.get_ident() in self._ignored:
            return True
        self._calls[id(code)] += 1
        if self._calls[id(code)] < MAX_VISITS and not _belongs_to_node(frame):
            return True
        names = {*code.co_names, code.co_name}  # ComfyUI may have another function in its place.
        line = bytecode.Line(set(code.co_varnames[:1]), names, names)
        return self._run_visit(frame, functools.partial(self._visit_frame, line=line))

    def note_line(self, frame: types.FrameType) -> bool:
        line = self._program.find_line(frame.f_code, frame.f_lineno)
        return line is not None and self._note(frame, functools.partial(self._visit_frame, line=line))

    def finish(self) -> None:
        """Notes the variables that a function has imported from a module, which may not have existed before."""
        with self._lock:
            self._is_finished = True
            for name, line in self._imports:
                self._seen = set()
                self._visit(sys.modules.get(name), line)
            self.variables = {label: each for label, each in self.variables.items() if self._is_kept(label, each)}

    def _is_kept(self, label: str, variable: Variable) -> bool:
        """Returns False for a variable that a library has changed for its own bookkeeping."""
        if not labels.is_of_library(label) or variable.blocks or variable.before is None:
            return True
        modules = self._program.modules
        with contextlib.suppress(Exception):  # Another thread may be changing it. VariableWatch reports that.
            value = variable.value
            if libraries.is_reported(value, modules) and self._program.digest(value).digest == variable.before.digest:
                return True
        return libraries.is_state(variable.owner, variable.name, modules)

    def _note(self, frame: types.FrameType, visit: Callable[[types.FrameType], None]) -> bool:
        """Returns whether the next execution of a line may name other variables."""
        if threading.get_ident() in self._ignored or not _belongs_to_node(frame):
            return True
        return self._run_visit(frame, visit)

    def _run_visit(self, frame: types.FrameType, visit: Callable[[types.FrameType], None]) -> bool:
        with self._lock:
            if self._is_finished or self.obstacle:
                return False
            self._seen = set()
            self._has_class_variable = False
            try:
                visit(frame)
            except Exception as error:  # A variable may hold any object, and that must not fail the node.
                self.obstacle = self.obstacle or f"uses a variable that cannot be compared ({error!r})"
            place = (id(frame.f_code), frame.f_lineno)
            self._visits[place] += 1
            return self._has_class_variable and self._visits[place] < MAX_VISITS

    def _visit_compiled(self, frame: types.FrameType) -> None:
        """torch.compile has built variables into a graph, so all data of the modules that it has traced counts."""
        traced = (value for name, value in list(frame.f_globals.items()) if name.startswith(TRACED_MARK))
        namespaces: list[Any] = [frame.f_globals, *map(labels.read_members, traced)]
        for namespace in namespaces:
            if module := self._program.add_module(namespace):
                names = {name for name, value in list(namespace.items()) if not callable(value) and name[:2] != "__"}
                self._visit_names(namespace, module, names, {}, bytecode.Line())

    def _visit_frame(self, frame: types.FrameType, line: bytecode.Line) -> None:
        namespace = frame.f_globals
        module = self._program.add_module(namespace)
        if not labels.is_of_library(module):
            self._read_attributes |= line.attributes | line.quoted
        if module:
            quoted = line.quoted if "globals" in line.globals else set()
            self._visit_names(namespace, module, namespace.keys() & line.globals | quoted, line.stored_globals, line)
        self._has_class_variable = False
        if line.variables and (line.attributes or line.stored_attributes or line.quoted):
            known = frame.f_locals
            for name in line.variables:
                self._visit(known.get(name), line)
        for name in line.imports:
            name = importlib.util.resolve_name(name, namespace.get("__package__"))
            self._imports.append((name, line))
            self._visit(sys.modules.get(name), line)
        is_drawing = any(name.startswith(DRAWING_PREFIXES) for name in line.attributes) and "torch" in line.globals
        if is_drawing and "generator" not in line.strings and not labels.is_outside_packs(module):
            self.has_drawn |= frame.f_code.co_name != "__init__" and not self._has_seeded()  # Weights are replaced.

    def _visit(self, value: Any, line: bytecode.Line) -> None:
        """Notes the variables that a line can reach through the attributes of a value."""
        kind = type(value)
        if kind in content.SCALARS or kind is torch.Tensor or id(value) in self._seen:
            return
        self._seen.add(id(value))
        loaded = line.attributes | line.quoted
        if issubclass(kind, type):
            if label := self._name_class(value):
                existing = {name for name in line.attributes if labels.read(value, name) is not labels.MISSING}
                self._visit_names(value, label, existing | line.quoted, line.stored_attributes, line)
            elif value is not object:
                self._visit_all(value.__bases__, line)
            return
        members: Any = labels.read_members(value)
        if value is self._instance:
            self._visit_names(value, labels.NODE, loaded, line.stored_attributes, line)
        elif issubclass(kind, types.ModuleType) and (label := self._program.add_module(members)):
            existing = members.keys() & line.attributes
            self._visit_names(members, label, existing | line.quoted, line.stored_attributes, line)
        elif id(value) in self._holders and self._split(value, line):
            self._visit_names(value, self._holders[id(value)], loaded, line.stored_attributes, line)
        elif not issubclass(kind, types.ModuleType) or not members.get("__file__"):  # comfy is a namespace package.
            self._visit_all([members[name] for name in loaded if name in members], line)
        self._visit(kind, line)

    def _split(self, value: Any, line: bytecode.Line) -> bool:
        """Returns whether an object counts by its attributes. That begins at the first assignment to one of them."""
        label = self._holders[id(value)]
        holder = self.variables[label]
        if holder.value is not value or holder.before is None:
            return False
        if not holder.is_split and line.stored_attributes:
            holder.is_split = self._program.digest(value).digest == holder.before.digest
            for name in [*labels.read_members(value), *line.stored_attributes] if holder.is_split else ():
                is_read = name in self._read_attributes or name not in line.stored_attributes
                self._note_variable(labels.join(label, name), value, name, is_read)
        return holder.is_split

    def _visit_all(self, values: Iterable[Any], line: bytecode.Line) -> None:
        for value in values:
            self._visit(value, line)

    def _name_class(self, cls: type) -> str:
        if cls not in self._class_labels:
            is_nodes = self._instance is not None and cls is type(self._instance)
            self._class_labels[cls] = self._program.name_class(cls) or (labels.NODE_CLASS if is_nodes else "")
        return self._class_labels[cls]

    def _visit_names(
        self, owner: Any, label: str, loaded: set[str], stored: Mapping[str, bytecode.Block], line: bytecode.Line
    ) -> None:
        for name in loaded | stored.keys():
            value = labels.read(owner, name)
            if self._is_counted(label, name, value):
                variable = self._note_variable(labels.join(label, name), owner, name, name in loaded)
                is_keyed = line.keyed.get(name, False) and not line.always_sets_entry
                variable.is_keyed &= name not in loaded or is_keyed or content.is_memo(value, self._program.modules)
                variable.is_lazy &= name not in stored or line.may_initialise
                variable.blocks.update([stored[name]] if name in stored else ())
                is_data = value is not labels.MISSING and not hasattr(type(value), "__get__")
                self._has_class_variable |= is_data and issubclass(type(owner), type)
            if name in loaded:
                self._visit(value, line)

    def _is_counted(self, owners_label: str, name: str, value: Any) -> bool:
        modules = self._program.modules
        if name.startswith("__") and name.endswith("__"):
            return labels.is_of_library(owners_label) and type(value) is types.FunctionType
        if labels.is_of_library(owners_label):
            return libraries.is_reported(value, modules)
        if labels.is_of_comfyui(owners_label):
            return content.is_constant(value) or modules.is_pack_object(value)
        return not issubclass(type(value), types.ModuleType)

    def _note_variable(self, label: str, owner: Any, name: str, is_read: bool) -> Variable:
        value = labels.read(owner, name)
        if label not in self.variables:
            self.variables[label] = Variable(owner, name, id(value))
        variable = self.variables[label]
        if self._program.modules.is_pack_object(value) and value is not self._instance:
            self._holders.setdefault(id(value), label)
        try:
            if is_read and id(value) == variable.first_id:
                variable.before = variable.before or self._program.digest(value)
            elif is_read and variable.before and variable.first_id == id(None):
                variable.initial = variable.initial or self._program.digest(value)
        except Exception as error:
            self.obstacle = explain_failure(label, error)
        return variable


def explain_failure(label: str, error: Exception) -> str:
    """Completes a sentence about a node whose variable has no digest. Another thread may have been changing it."""
    cause = str(error) if isinstance(error, content.Incomparable) else "cannot be compared"
    return f"uses the variable {labels.show(label)}, which {cause}"


def _belongs_to_node(frame: types.FrameType | None) -> bool:
    """Returns False during an import, and in a pack's hook around the node. ComfyUI always runs such a hook."""
    while frame is not None:
        if frame.f_code.co_filename.startswith("<frozen importlib"):
            return False
        if frame.f_globals.get("__name__") == "execution":
            return frame.f_code.co_name not in HOOKED_CALLERS
        frame = frame.f_back
    return True
