# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""Describes ComfyUI's node classes for planner.py, and decides which node packs a child imports."""

from __future__ import annotations

import functools
import inspect
import json
import os
import sys
from typing import Any

import folder_paths
import nodes

from ...cluster.endpoint import state as endpoint_state
from ...comfy_internals import boundary
from ...comfy_internals.host import provenance
from ...node_outputs.calls import pack_code
from ...prompts.moves import Host
from ...prompts.plan import NodeClass
from ...prompts.sockets import DATA_TYPES, LIGHT_TYPES
from ...scheduler.options import LIST_FILE, Imports, Permissions
from ..protocol import guest, messages
from . import data_nodes, files, guest_schemas, loader_host, offers

ATTRIBUTE = "DISTORCH_LOOKAHEAD"  # A node class sets it to True or False to decide for itself.
REVIEWED_FILE = os.path.join(os.path.dirname(os.path.abspath(__file__)), "reviewed_packs.json")
UNNEEDED_PACKS = {"comfyui-manager"}  # It has no nodes, and updates itself when it is imported.
OBSTACLES = {
    "DistorchReceive": "waits for another worker",
    "SamplerARVideo": "keeps its state on the agents",  # Two such samplings would evict each other's caches.
}
TEXT_GENERATOR = "TextGenerate"
EXCLUSION_MARK = "!"  # It begins a line of LIST_FILE whose class or pack runs only in ComfyUI.
# The nodes in these files of comfy_extras train, or use the browser or the GPU outside ComfyUI's model management.
IMPURE_MODULES = {"nodes_glsl.py", "nodes_load_3d.py", "nodes_multigpu.py", "nodes_train.py", "nodes_webcam.py"}
IMPURE_FLAGS = ("OUTPUT_NODE", "HAS_INTERMEDIATE_OUTPUT", "NOT_IDEMPOTENT")
PURE_OUTPUT_NODES = {"CreateBoundingBoxes", "PreviewAny"}  # They only show a text or boxes.


def find_pack(file: str) -> str:
    """Returns the path of the pack in custom_nodes that holds a source file, or "" if none does."""
    for folder in folder_paths.get_folder_paths("custom_nodes"):
        prefix = os.path.join(folder, "")
        if file.startswith(prefix):
            return prefix + file[len(prefix) :].split(os.sep)[0]
    return ""


def name_pack(path: str) -> str:
    return os.path.basename(path).removesuffix(".py")


def _find_file(module: Any) -> str:
    """Reads no attribute, because a lazy module would import something for it."""
    file = getattr(module, "__dict__", {}).get("__file__")
    return file if isinstance(file, str) else ""


def _find_source(cls: type) -> str:
    return _find_file(sys.modules.get(cls.__module__))


def find_class_pack(cls: type) -> str:
    """ComfyUI marks each class with its pack. A class that a pack made with type() may have any module."""
    parent, _, name = str(getattr(cls, "RELATIVE_PYTHON_MODULE", "")).partition(".")
    return name if parent == "custom_nodes" else name_pack(find_pack(_find_source(cls)))


def has_only_its_packs_code(cls: type) -> bool:
    """Returns whether ComfyUI has registered a class for a pack, and no other pack has replaced its function.

    ComfyUI registers no pack's class under a name of its own nodes.
    """
    parent, _, name = str(vars(cls).get("RELATIVE_PYTHON_MODULE", "")).partition(".")
    packs = {name_pack(find_pack(provenance.find_file(code))) for code in pack_code.list_node_code(cls)}
    return parent == "custom_nodes" and packs == {name}


@functools.cache
def _read_reviewed() -> dict[str, frozenset[str]]:
    """Returns the node classes that write or connect from native code, by each name of a reviewed pack."""
    with open(REVIEWED_FILE, encoding="utf-8") as file:
        packs = json.load(file)["packs"]
    return {
        name: frozenset(pack["excluded_nodes"]) for folder, pack in packs.items() for name in (folder, *pack["aliases"])
    }


def list_packs() -> list[str]:
    """Returns the paths of the packs that ComfyUI has imported, in its order, because one patch may wrap another."""
    imported = {find_pack(_find_file(module)) for module in list(sys.modules.values())}
    folders = filter(os.path.isdir, folder_paths.get_folder_paths("custom_nodes"))
    paths = (os.path.join(folder, name) for folder in folders for name in os.listdir(os.path.realpath(folder)))
    return [path for path in paths if path in imported and name_pack(path).lower() not in UNNEEDED_PACKS]


def read_imports(ready: messages.Ready) -> Imports:
    """Returns what a child has reported. A pack without nodes may have failed in ComfyUI too, so it is not named."""
    with_nodes = {find_class_pack(cls) for cls in list(nodes.NODE_CLASS_MAPPINGS.values())}
    failed = {pack: reason for pack, reason in ready["failed"].items() if pack in with_nodes}
    return Imports(tuple(ready["gaps"]), tuple(ready["skipped"]), failed)


class Catalog:
    def __init__(self, permissions: Permissions, imports: Imports) -> None:
        self.permissions = permissions
        self.imports = imports
        self._own_pack = name_pack(find_pack(__file__))
        self._classes: dict[str, NodeClass] = {}

    measure_models = staticmethod(files.measure_models)

    @staticmethod
    def describe_host() -> Host:
        """Is never cached, because a pack may wrap a loader when one of its nodes first runs."""
        find_wrapper = functools.partial(loader_host.find_wrapper, name_pack=lambda file: name_pack(find_pack(file)))
        return Host(
            flags=loader_host.read_flags(),
            find_wrapper=find_wrapper,
            find_holders=endpoint_state.remote_files.watch_holders,
            find_missing=offers.list_missing,
            can_adopt_outputs=boundary.is_on(boundary.Feature.NODE_OUTPUTS),
            can_replace_loaders=boundary.is_on(boundary.Feature.MODELS) and boundary.is_on(boundary.Feature.RECORDING),
        )

    def list_trusted_packs(self) -> set[str]:
        """Returns the lower-case names of the packs that a child imports even if its confinement has gaps."""
        classes = list(nodes.NODE_CLASS_MAPPINGS.items())
        owners = {find_class_pack(cls).lower() for name, cls in classes if self._is_listed(name, cls)}
        return {self._own_pack.lower(), *owners, *self.permissions.listed, *self.permissions.allowed, *_read_reviewed()}

    def classify(self, name: str) -> NodeClass:
        if name not in self._classes:
            cls = nodes.NODE_CLASS_MAPPINGS[name]
            self._classes[name] = NodeClass(
                outputs=tuple(str(kind) if isinstance(kind, str) else "COMBO" for kind in cls.RETURN_TYPES),
                obstacle=self._find_obstacle(name, cls),
                is_pure=self._is_pure(name, cls),
                is_for_guests=name in guest.read_node_classes(),
                is_for_confined_guests=passes_guest_rule(name, cls),
                is_for_consenting_guests=needs_consent(name, cls, self._own_pack),
                is_builtin=find_class_pack(cls) in ("", self._own_pack),
                needs_own_weights=name.startswith(TEXT_GENERATOR),
                is_output=_has_flag(cls, "OUTPUT_NODE"),
                begins_loop=_read_loop_boundary(cls) == "start",
                is_lazy=overrides(cls, "check_lazy_status"),
                may_change=_has_fingerprint(cls) or _has_flag(cls, "HAS_INTERMEDIATE_OUTPUT"),
                may_be_listed=bool(find_class_pack(cls))
                and not _is_never_pure(name, cls)
                and name not in data_nodes.PURE,
                local_sockets=data_nodes.LOCAL_SOCKETS.get(name, ()),
                is_pure_for=data_nodes.has_no_side_effect if name in data_nodes.PURE else None,
            )
        return self._classes[name]

    def _is_listed(self, name: str, cls: Any) -> bool:
        names = {name.lower(), find_class_pack(cls).lower()}
        return getattr(cls, ATTRIBUTE, None) is True or not names.isdisjoint(self.permissions.listed)

    def _find_obstacle(self, name: str, cls: Any) -> str:
        pack = find_class_pack(cls)
        if forbidden := _find_prohibition(name, cls):
            return forbidden
        if not self.permissions.listed.isdisjoint(EXCLUSION_MARK + each.lower() for each in (name, pack) if each):
            return f"is excluded in {LIST_FILE}"
        if name in data_nodes.OBSTACLES:
            return data_nodes.OBSTACLES[name]
        if pack in self.imports.failed:
            return f"belongs to {pack}, which {self.imports.failed[pack]}"
        if pack in self.imports.skipped:
            return f"belongs to {pack}, which is not allowed yet"
        if self.imports.gaps and name in _read_reviewed().get(pack.lower(), ()) and not self._is_listed(name, cls):
            return "writes files or connects in a way that this system cannot block"
        return ""

    def _is_pure(self, name: str, cls: Any) -> bool:
        if name in PURE_OUTPUT_NODES:
            return True
        if _is_never_pure(name, cls):
            return False
        if pack := find_class_pack(cls):
            return pack == self._own_pack or name in data_nodes.PURE or self._is_listed(name, cls)
        return os.path.basename(_find_source(cls)) not in IMPURE_MODULES


def list_guest_classes(follows_rule: bool, allows_all_nodes: bool) -> frozenset[str]:
    """Returns the installed classes that a guest runs."""
    listed = guest.read_node_classes()
    own_pack = name_pack(find_pack(__file__))

    def is_accepted(name: str, cls: Any) -> bool:
        has_consent = allows_all_nodes and needs_consent(name, cls, own_pack)
        return name in listed or has_consent or follows_rule and passes_guest_rule(name, cls)

    return frozenset(name for name, cls in list(nodes.NODE_CLASS_MAPPINGS.items()) if is_accepted(name, cls))


def needs_consent(name: str, cls: Any, own_pack: str) -> bool:
    """Returns whether a guest runs a class if its owner has allowed all installed nodes."""
    pack = find_class_pack(cls)
    return not _find_prohibition(name, cls) and (pack != own_pack if pack else name in guest_schemas.CODE_CLASSES)


def remove_code_classes() -> None:
    """Unregisters ComfyUI's classes that run text as code. The consent to named packs does not cover them."""
    for name in guest_schemas.CODE_CLASSES:
        nodes.NODE_CLASS_MAPPINGS.pop(name, None)


def passes_guest_rule(name: str, cls: Any) -> bool:
    """Returns whether a class is ComfyUI's own, and only computes as far as its schema shows.

    It may do more than that, so only a guest that confines native reads follows this rule.
    """
    if find_class_pack(cls) or pack_code.is_of_pack(cls) or _has_fingerprint(cls):
        return False
    if _is_never_pure(name, cls) and name not in guest_schemas.ACCEPTED_OUTPUT_NODES:
        return False
    module = os.path.basename(_find_source(cls))
    return module not in IMPURE_MODULES and not guest_schemas.is_denied(name, cls, module)


def _has_fingerprint(cls: Any) -> bool:
    """Returns whether a class depends on more than its inputs, mostly on a file in the input folder."""
    return overrides(cls, "IS_CHANGED") or overrides(cls, "fingerprint_inputs")


def _has_flag(cls: Any, name: str) -> bool:
    return bool(getattr(cls, name, False))


def _is_never_pure(name: str, cls: Any) -> bool:
    return bool(_find_prohibition(name, cls)) or any(_has_flag(cls, flag) for flag in IMPURE_FLAGS)


def _find_prohibition(name: str, cls: Any) -> str:
    if _has_flag(cls, "API_NODE") or "comfy_api_nodes" in str(getattr(cls, "RELATIVE_PYTHON_MODULE", "")):
        return "calls a web service"
    if getattr(cls, ATTRIBUTE, None) is False:
        return f"sets {ATTRIBUTE} to False"
    if _read_loop_boundary(cls):
        return "controls a loop"
    return OBSTACLES.get(name) or ("" if find_class_pack(cls) else _find_tie_to_process(cls))


def _read_loop_boundary(cls: Any) -> str:
    """Returns "start", "end" or "". ComfyUI stores a class's schema when it registers that class."""
    return getattr(getattr(cls, "SCHEMA", None), "loop_boundary", None) or ""


def _find_tie_to_process(cls: Any) -> str:
    """Returns a clause if one of ComfyUI's own classes needs ComfyUI's process, also in a later release.

    A node that only computes has no reason to be asynchronous. One with a fingerprint reads something besides its
    inputs. If it returns data, that is a file. If it returns another object, that object is state, which a later node
    changes in memory.
    """
    if inspect.iscoroutinefunction(getattr(cls, str(getattr(cls, "FUNCTION", "")), None)):
        return "waits for the user or for other work of ComfyUI"
    objects = [kind for kind in cls.RETURN_TYPES if isinstance(kind, str) and kind not in DATA_TYPES | LIGHT_TYPES]
    return "keeps state between prompts" if objects and _has_fingerprint(cls) else ""


def overrides(cls: Any, method: str) -> bool:
    """Returns whether a node class has a method of its own. The base class of ComfyUI's newer nodes has defaults."""
    found = getattr(cls, method, None)
    return found is not None and not str(getattr(found, "__module__", "")).startswith("comfy_api.")
