# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""Decides in a child which variables are a node's inputs, which are its outputs, and which only cache a model."""

from __future__ import annotations

import contextlib
import dataclasses
import os
import threading
from collections.abc import Callable, Iterable, Iterator, Mapping
from typing import Any, NamedTuple

from ...comfy_internals.host import provenance
from ...comfy_internals.host.file_stamps import Stamps
from . import content, environment, flags, labels, loaded_models, model_caches, tracing, usage
from .accesses import Accesses, Program, Variable, explain_failure
from .loaded_models import LoadedModels

ENTRY_METHOD = "execute"  # Of a node with a schema.


@dataclasses.dataclass
class Observation:
    """It is complete when its node has ended."""

    usage: usage.Usage = dataclasses.field(default_factory=usage.make_empty)
    has_drawn: bool = False  # See Accesses.has_drawn.
    obstacle: str = ""  # Why the node must stay in ComfyUI. It completes a sentence about that node.


class _Name(NamedTuple):
    """A variable as one class of nodes uses it. Another class may use it in another way."""

    cls: type
    label: str


class VariableWatch:
    """Only the thread that executes nodes uses it."""

    def __init__(
        self,
        packs: Iterable[str],
        is_guest: bool,
        find_changed_file: Callable[[Stamps], str],
        comfyuis_environment: Mapping[str, str] | None = None,
        comfyuis_flags: Mapping[str, Any] | None = None,
    ) -> None:
        """packs has the paths of the node packs. The threads that run now belong to no node.

        comfyuis_environment is from the start of this child. It is None in a guest, whose PC has its own.
        comfyuis_flags are those that this worker has got at its start.
        """
        self._flags = flags.describe(comfyuis_flags or {})
        self._environment = comfyuis_environment
        self._program = Program(labels.Modules(packs), has_paths=not is_guest)
        self._is_guest = is_guest
        self._background = threading.enumerate()
        self._keys: set[_Name] = set()  # The variables that name a loaded model.
        self._growing: set[_Name] = set()  # The dictionaries to which a class has only added entries.
        self._altered: set[str] = set()  # The labels of all variables that nodes have changed.
        self._changed: dict[type, set[str]] = {}  # By node class: those that its latest run has changed.
        self._names: set[str] = set()  # Those in the inputs of the nodes that have loaded models.
        self._models = LoadedModels(find_changed_file)

    @contextlib.contextmanager
    def watching(
        self,
        instance: Any,
        inputs: Iterable[Any],
        has_seeded: Callable[[], bool] = lambda: False,
        is_own: bool = False,
        files: Stamps | None = None,
    ) -> Iterator[Observation]:
        """Surrounds a node. instance is its object, and inputs are all its values.

        is_own means that the node has only ComfyUI's code, so that its object has no variables. The caller adds to
        files those that the node reads.
        """
        cls = type(instance)
        instance = None if is_own else instance
        background = [thread for thread in self._background if thread is not threading.current_thread()]
        accesses = Accesses(self._program, instance, background, has_seeded)
        accesses.note_entry([ENTRY_METHOD, str(labels.read(type(instance), "FUNCTION"))])
        observation = Observation()
        threads = set(threading.enumerate())
        has_started = False
        try:
            with tracing.reporting(accesses):
                has_started = True
                yield observation
        except tracing.Unavailable:
            observation.obstacle = "cannot be observed, because other tools use Python's hooks for debuggers"
            if not has_started:
                yield observation
        finally:  # A cancelled node may have changed variables too.
            accesses.finish()
            self._conclude(observation, accesses, cls, list(inputs), files or {})
        if any(map(self._runs_pack_code, set(threading.enumerate()) - threads)):
            observation.obstacle = "leaves a thread running, which may change variables"

    def _runs_pack_code(self, thread: threading.Thread) -> bool:
        """The idle threads of a library's pool do not count."""
        members = vars(thread)
        functions = (members.get("_target"), members.get("function"), thread.run)  # A Timer has the second one.
        layers = (layer for function in functions for layer in provenance.unwrap(function))
        return any(self._program.modules.is_pack_file(provenance.find_file(layer)) for layer in layers)

    def _conclude(
        self, observation: Observation, accesses: Accesses, cls: type, inputs: list[Any], files: Stamps
    ) -> None:
        observation.has_drawn = accesses.has_drawn
        observation.obstacle = observation.obstacle or accesses.obstacle
        observation.usage["read"].update(self._flags)
        if accesses.seed:
            observation.usage["read"][usage.SEED] = accesses.seed
        if accesses.cache_bytes:
            observation.usage["read"][model_caches.LABEL] = str(accesses.cache_bytes)
        if self._environment is not None:
            for key in sorted(accesses.environment):
                observation.usage["read"][environment.PREFIX + key] = environment.describe(key, self._environment)
        after = {}
        for label, variable in accesses.variables.items():
            try:
                after[label] = self._program.digest(variable.value)
            except Exception as error:
                observation.obstacle = observation.obstacle or explain_failure(label, error)
                return
        loads = [each for label, each in accesses.variables.items() if _has_loaded(each, after[label], inputs)]
        if loads:
            self._names |= loaded_models.list_names(inputs)
        changed = set()
        for label, variable in accesses.variables.items():
            name = _Name(cls, label)
            if variable.is_split and id(variable.value) == variable.first_id:
                continue
            if _is_key_of(variable, loads, inputs):
                self._keys.add(name)
            elif not self._add(observation.usage, name, variable, after[label], has_loaded=bool(loads)):
                observation.usage["changed"] = label
                changed.update([] if name in self._growing else [label])
            has_kept = variable.before is not None and not variable.before.objects.isdisjoint(after[label].objects)
            holder = name if label.startswith(f"{labels.NODE}:") else label
            has_loaded = any(each is variable for each in loads)
            if self._models.is_outdated(holder, has_loaded, has_kept, files):
                _report_outdated(observation.usage, label)
            if variable.before is not None and (paths := self._models.list_files(holder, has_loaded, files)):
                observation.usage["models"][label] = self._describe_files(paths)
        if repeated := changed & self._changed.get(cls, set()):  # A lazy initialisation changes a variable only once.
            observation.obstacle = observation.obstacle or f"changes the variable {labels.show(min(repeated))}"
        self._changed[cls] = changed

    def _describe_files(self, paths: list[str]) -> dict[str, bool]:
        """Returns an entry of Usage.models."""
        sent = map(os.path.basename, paths) if self._is_guest else paths
        return {path: loaded_models.name_file(path) in self._names for path in sent}

    def _add(
        self, used: usage.Usage, name: _Name, variable: Variable, after: content.Content, has_loaded: bool
    ) -> bool:
        """Adds a variable to a report. Returns False for a change that ComfyUI cannot repeat."""
        label = name.label
        if _is_initialised(variable, after):
            self._altered.add(label)
            used["read"][label] = after.digest
            used["filled"].append(label)
            used["altered"].append(label)
            self._add_assignment(used, label, variable, after, has_loaded)  # It applies if ComfyUI's is None too.
            return True
        is_overwritten = variable.before is None and id(variable.value) != variable.first_id
        before = variable.before or after
        has_grown = variable.is_keyed and before.entries is not None and (after.entries or frozenset()) > before.entries
        if has_grown:
            self._growing.add(name)
            self._altered.add(label)
        # ComfyUI may have computed the same tensors. Any other new entry could tell the node that it has run before.
        is_filled = has_grown and after.tensor_entries.issuperset((after.entries or set()) - (before.entries or set()))
        if is_filled or not is_overwritten and before.digest == after.digest:
            if name in self._growing and variable.is_keyed and after.entries is not None:
                used["caches"][label] = sorted(after.entries)
                used["filled"].append(label)
            elif name not in self._keys and variable.value is not flags.find_arguments():
                used["read"][label] = after.digest
            used["altered"] += [label] if label in self._altered and after.digest else []
            return True
        self._altered.add(label)
        self._keys.discard(name)
        if is_overwritten:
            return self._add_assignment(used, label, variable, after, has_loaded)
        if not has_grown:
            self._growing.discard(name)
        return False

    def _add_assignment(
        self, used: usage.Usage, label: str, variable: Variable, after: content.Content, has_loaded: bool
    ) -> bool:
        """After a load, the value may belong to a model that ComfyUI lacks."""
        value = variable.value
        assignment = None if after.objects or value is labels.MISSING else usage.pack_assignment(value)
        is_allowed = not has_loaded and not labels.is_outside_packs(label)
        if assignment is not None and is_allowed and (not self._is_guest or usage.may_guest_send(value)):
            used["assigned"][label] = assignment
        elif not after.digest:  # ComfyUI's variable must have no content either.
            used["read"][label] = ""
        else:
            return False
        return True


def _report_outdated(used: usage.Usage, label: str) -> None:
    """Makes ComfyUI find a difference, also if it has not imported that module."""
    used["caches"].pop(label, None)
    used["filled"] = [each for each in used["filled"] if each != label]
    used["read"][label] = usage.OUTDATED
    used["altered"].append(label)


def _is_initialised(variable: Variable, after: content.Content) -> bool:
    """Returns whether a node has only filled a variable that was None, as a function that loads settings does."""
    is_kept = variable.initial is not None and variable.initial.digest == after.digest != ""
    return is_kept and variable.is_lazy and bool(variable.blocks) and type(variable.value) not in content.SCALARS


def _has_loaded(variable: Variable, after: content.Content, inputs: list[Any]) -> bool:
    """Returns whether a node has put a model into a variable, other than one of its inputs."""
    known = variable.before.objects if variable.before and not variable.blocks else set()
    is_written = variable.before is not None or bool(variable.blocks)
    return is_written and bool(after.objects - known - set(map(id, inputs)))


def _is_key_of(variable: Variable, loads: list[Variable], inputs: list[Any]) -> bool:
    """Returns whether a variable has got the name of a model, in the branch that has loaded that model."""
    value = variable.value
    if not content.is_key(value) or all(variable.blocks.isdisjoint(load.blocks) for load in loads):
        return False
    parts = value if type(value) is tuple else (value,)
    names = {os.path.basename(part) for part in parts if isinstance(part, (str, os.PathLike))} - {""}
    return any(type(each) is str and os.path.basename(each) in names for each in inputs)
