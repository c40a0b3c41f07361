# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""A child's report on the variables that a node has used, and what ComfyUI does with it."""

from __future__ import annotations

import contextlib
import sys
from collections.abc import Callable, Iterable
from typing import Any, TypedDict

import numpy as np
import torch

from ...comfy_internals.host import values
from . import content, environment, flags, labels, libraries, loaded_models, model_caches
from .assignments import Assignments
from .model_ages import ModelAges

SEED = "torch:initial_seed()"  # The label of the seed of PyTorch's global generator.
OUTDATED = "outdated"  # The digest of a variable with a model whose file has changed. No value has it.
IMAGE_MODES = ("L", "RGB", "RGBA")  # Pillow finds these from an array's shape.


class Assignment(TypedDict):
    value: Any
    is_image: bool  # value is an array or a list of arrays, which stand for Pillow's images.


class Usage(TypedDict):
    """Its dictionaries are by label. It holds only the types that host/values.py can encode."""

    read: dict[str, str]  # The digests that ComfyUI's variables must have.
    caches: dict[str, list[str]]  # The entries of each dictionary that the child fills. ComfyUI's may have more.
    filled: list[str]  # Those among these two that ComfyUI fills too, when it runs the node.
    assigned: dict[str, Assignment]  # The node has overwritten these before it has read them.
    changed: str  # The label of any other variable that it has changed. ComfyUI must then run the node.
    altered: list[str]  # Earlier nodes have changed these, so they differ from a module that is not imported yet.
    # The files of the models in each variable, and whether an input names each one. A guest omits their folders.
    models: dict[str, dict[str, bool]]


def make_empty() -> Usage:
    return {"read": {}, "caches": {}, "filled": [], "assigned": {}, "changed": "", "altered": [], "models": {}}


def needs_restart(label: str) -> bool:
    """Returns whether a child keeps a variable after a miss. It makes its nodes' objects again, and seeds each job."""
    is_variable = label not in (SEED, model_caches.LABEL)
    return is_variable and (not label.startswith(f"{labels.NODE}:") or label.startswith(labels.NODE_CLASS))


def has_only_pixels(value: Any) -> bool:
    """Returns whether a value is None, a tensor, an image or a list of those."""
    parts = value if type(value) is list else [value]
    return all(part is None or type(part) in (torch.Tensor, np.ndarray) or content.is_image(part) for part in parts)


def may_guest_send(value: Any) -> bool:
    return type(value) in (int, float) or has_only_pixels(value)


def pack_assignment(value: Any) -> Assignment | None:
    """Returns None for a value that cannot leave its process."""
    parts = value if type(value) is list else [value]
    if parts and all(content.is_image(part) and part.mode in IMAGE_MODES for part in parts):
        arrays = list(map(np.asarray, parts))
        return {"value": arrays if type(value) is list else arrays[0], "is_image": True}
    return {"value": value, "is_image": False} if values.is_data(value) else None


def _unpack_assignment(assignment: Assignment) -> Any:
    value = assignment["value"]
    if not assignment["is_image"]:
        return value
    make_image = sys.modules["PIL.Image"].fromarray
    return list(map(make_image, value)) if type(value) is list else make_image(value)


class OwnVariables:
    """ComfyUI's variables. Only the thread that executes nodes uses it."""

    def __init__(self) -> None:
        self.assignments = Assignments()
        self._ages = ModelAges()
        self._known_modules: labels.Modules | None = None

    @property
    def _modules(self) -> labels.Modules:
        """Packs are still being imported when this object is made."""
        if self._known_modules is None:
            self._known_modules = labels.Modules(labels.list_installed_packs())
        return self._known_modules

    def note_run(self, instance: Any, inputs: Iterable[Any]) -> None:
        """Call it before ComfyUI itself runs a node, which may load a model into a variable."""
        if (pack := self._modules.find_class_pack(type(instance))) is not None:
            for label in self._ages.list_holders(pack):
                with contextlib.suppress(content.Incomparable):
                    self._ages.date_variable(label, self._list_objects(label, None))
            self._ages.note_run(pack, instance, inputs)

    def find_old_model(self, usage: Usage, instance: Any, list_supplied: Callable[[], Iterable[str]] | None) -> str:
        """Returns the label of a variable that may hold a model from before a change of its file, or "".

        list_supplied is set for a guest, which must not choose a path. It returns the paths of the job's files.
        """
        for label, files in usage["models"].items():
            try:
                objects = self._list_objects(label, instance)
            except content.Incomparable:
                return label
            if label.startswith(f"{labels.NODE}:"):
                since = self._ages.date_instance(type(instance) if label.startswith(labels.NODE_CLASS) else instance)
            else:
                since = self._ages.date_variable(label, objects)
            if not objects:
                continue
            own = files if list_supplied is None else _find_own_files(files, list_supplied())
            if any(self._ages.has_changed(path, is_named, since) for path, is_named in own.items()):
                return label
        return ""

    def find_difference(self, usage: Usage, instance: Any, is_guest: bool) -> str:
        """Returns the label of a variable that is not as it was for the child's node, or "".

        instance is ComfyUI's object of that node.
        """
        for label in (*usage["read"], *usage["caches"]):
            if not self._is_equal(label, usage, instance, is_guest):
                return label
        return ""

    def find_unassignable(self, usage: Usage, instance: Any, is_guest: bool) -> str:
        """Returns the label of an assignment that ComfyUI cannot repeat, or "".

        Another PC may only assign images, tensors and numbers, so it cannot change a text, a switch or code. It may
        do so only within the node's own pack.
        """
        for label, assignment in usage["assigned"].items():
            owner = self._modules.find_owner(label, instance)
            if owner is None or owner is labels.MISSING or labels.is_outside_packs(label):
                return label
            if is_guest and not self._is_of_own_pack(label, instance):
                return label
            if is_guest and not self._may_guest_assign(owner, _name_variable(label), assignment["value"]):
                return label
        return ""

    def assign(self, usage: Usage, instance: Any, gpu: str) -> None:
        """Repeats the assignments of a node that ComfyUI skips. Call find_unassignable first."""
        unpacked = {label: _unpack_assignment(assignment) for label, assignment in usage["assigned"].items()}
        for label, value in unpacked.items():
            owner = self._modules.find_owner(label, instance)
            if label in usage["filled"] and labels.read(owner, _name_variable(label)) is not None:
                continue
            self.assignments.assign(owner, _name_variable(label), value, gpu)

    def _list_objects(self, label: str, instance: Any) -> set[int]:
        """Returns the ids of the models and the libraries' objects in a variable. Raises content.Incomparable."""
        owner = self._modules.find_owner(label, instance)
        value = labels.MISSING if owner is None else labels.read(owner, _name_variable(label))
        return content.Content(value, self._modules, has_paths=True).objects

    def _is_of_own_pack(self, label: str, instance: Any) -> bool:
        """A node's attributes in upper case, such as INPUT_IS_LIST, belong to ComfyUI's executor."""
        pack = self._modules.find_class_pack(type(instance))
        if label.startswith(f"{labels.NODE}:"):
            return pack is not None and not _name_variable(label).isupper()
        return label.partition("/")[0] == pack

    def _may_guest_assign(self, owner: Any, name: str, value: Any) -> bool:
        """Only an attribute of an object may be new or a number, and it must hide no other value of its class."""
        if name.startswith("__") or isinstance(owner, type) and not self._modules.is_pack_class(owner):
            return False
        if type(owner) is dict or isinstance(owner, type):
            return has_only_pixels(value) and has_only_pixels(labels.read(owner, name))
        present = (labels.read(each, name) for each in (owner, type(owner)))
        return may_guest_send(value) and all(each is labels.MISSING or may_guest_send(each) for each in present)

    def _is_equal(self, label: str, usage: Usage, instance: Any, is_guest: bool) -> bool:
        if label == SEED:
            return usage["read"][label] == str(torch.initial_seed())
        if label.startswith(environment.PREFIX):  # Another PC must not learn whether it has guessed a value.
            return is_guest or environment.is_unchanged(label, usage["read"][label])
        if label.startswith(flags.PREFIX):
            return usage["read"][label] == flags.read(label)
        if label == model_caches.LABEL:
            return model_caches.has_ram(int(usage["read"][label]))
        owner = self._modules.find_owner(label, instance)
        value = labels.MISSING if owner is None else labels.read(owner, _name_variable(label))
        if labels.is_of_comfyui(label) and value is labels.MISSING:  # A guest may have another version of ComfyUI.
            return True
        if labels.is_of_library(label) and value is labels.MISSING:  # ComfyUI may not have imported that library.
            return label not in usage["altered"]
        if owner is None:
            return self._modules.has_pack_of(label) and label not in usage["altered"]
        if self._has_reported_content(label, value, usage, is_guest):
            return True
        is_only_of_library = labels.is_of_library(label) and label not in usage["altered"]
        return is_only_of_library and not libraries.is_state(owner, _name_variable(label), self._modules)

    def _has_reported_content(self, label: str, value: Any, usage: Usage, is_guest: bool) -> bool:
        if value is None and label in usage["filled"] and label in usage["assigned"]:
            return True
        try:
            own = content.Content(value, self._modules, has_paths=not is_guest)
        except content.Incomparable:
            return False
        if label in usage["caches"]:
            return (own.entries or frozenset()).issuperset(usage["caches"][label])
        return own.digest == usage["read"][label]


def _find_own_files(of_guest: dict[str, bool], supplied: Iterable[str]) -> dict[str, bool]:
    """Translates a guest's entry of Usage.models to this PC's paths."""
    named = {loaded_models.name_file(name): is_named for name, is_named in of_guest.items()}
    return {path: named[name] for path in supplied if (name := loaded_models.name_file(path)) in named}


def _name_variable(label: str) -> str:
    return label.partition(":")[2].rpartition(".")[2]
