# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""Identifies the source code of ComfyUI and of node packs, so that two PCs can compare theirs."""

from __future__ import annotations

import functools
import hashlib
import os
import sys
import time
from collections.abc import Collection, Iterable, Iterator
from typing import NamedTuple

import folder_paths
import nodes

from ...prompts.refusals import Obstacle, Refusal
from ..protocol import guest, messages
from . import catalog

# These hold all code that a job's nodes run. The JSON files configure text encoders and tokenisers.
COMFYUI_PATHS = ("comfy", "comfy_api", "comfy_execution", "comfy_extras", "execution.py", "node_helpers.py", "nodes.py")
START_TIME = time.time()  # ComfyUI imports this file together with the other packs.
UPDATED = "updated"  # It takes the place of a digest if a file is newer than the code that this process runs.
SKIPPED_FOLDERS = ("__pycache__", "node_modules", "tests")


class Tree(NamedTuple):
    digest: str
    python_files: dict[str, bytes]  # By their relative paths, with slashes.


def find_root() -> str:
    return os.path.dirname(os.path.abspath(folder_paths.__file__))


@functools.cache
def read_comfyui() -> Tree:
    """Keeps some megabytes, because an update may replace the files of the code that this process runs."""
    return _read(find_root(), COMFYUI_PATHS, (".py", ".json"))


@functools.cache
def describe(follows_rule: bool, allows_all_nodes: bool) -> messages.Sources:
    """Reads some megabytes. The result is kept, because this process keeps running the code that it has imported."""
    accepted = sorted(catalog.list_guest_classes(follows_rule, allows_all_nodes))
    packs = {name: catalog.find_class_pack(nodes.NODE_CLASS_MAPPINGS[name]) for name in accepted}
    paths = {catalog.name_pack(path): path for path in catalog.list_packs()}
    digests = {pack: digest_pack(paths[pack]) for pack in paths.keys() & packs.values()}
    return {
        "comfyui": read_comfyui().digest,
        "version": str(getattr(sys.modules.get("comfyui_version"), "__version__", "")),
        "distorch": f"protocol {guest.PROTOCOL_VERSION}",
        "classes": {name: digests.get(packs[name], "") for name in accepted},
        "follows_rule": follows_rule,
        "allows_all_nodes": allows_all_nodes,
    }


def digest_pack(path: str) -> str:
    """Returns the digest of a pack's Python files. The installer in cmd/internal/setup/pytorch computes the same."""
    return _read(path, [""], (".py",)).digest


def find_difference(own: messages.Sources, other: messages.Sources, classes: Collection[str] = ()) -> str:
    """Returns a clause on why another PC would run other code for some node classes, with the remedy, or ""."""
    if UPDATED in (own["comfyui"], *(own["classes"].get(name) for name in classes)):
        return "this PC's ComfyUI or a node pack has changed since its start. Restart ComfyUI"
    if own["distorch"] != other["distorch"]:
        return "its node pack distorch is too old or too new for this PC's. Update it on both"
    if own["comfyui"] != other["comfyui"]:
        versions = "" if own["version"] == other["version"] else f" ({other['version']} there, {own['version']} here)"
        return f"its ComfyUI differs from this PC's{versions}. Update both"
    for name in sorted(own["classes"].keys() & set(classes)):
        if not other["follows_rule"] and name not in guest.read_node_classes():
            return str(Refusal(Obstacle.UNCONFINED_GUEST, f"the node {name}"))
        if name not in other["classes"] and not own["classes"][name]:
            return f"its node pack distorch does not accept the node {name}. Update it there"
        if name not in other["classes"]:
            return f'its ComfyUI lacks the node {name}. Press "Add node packs" there, or install {_name_pack(name)}'
        if own["classes"][name] != other["classes"][name]:
            return f"its node {name} differs from this PC's. Update {_name_pack(name)} on both"
    return ""


def list_lacking(own: messages.Sources, other: messages.Sources) -> dict[str, str]:
    """Returns the packs' classes that another PC lacks or has in another version, each with the name of its pack."""
    of_packs = ((name, digest) for name, digest in own["classes"].items() if digest)
    return {name: _name_pack(name) for name, digest in of_packs if digest != other["classes"].get(name)}


@functools.cache
def digest_code(packs: frozenset[str]) -> list[str]:
    """Returns the digests of ComfyUI and of some packs, by name. Updated code is equal only in this process."""
    paths = sorted(path for path in catalog.list_packs() if catalog.name_pack(path) in packs)
    digests = (read_comfyui().digest, *map(digest_pack, paths))
    return [f"{UPDATED} {START_TIME}" if each == UPDATED else each for each in digests]


def _name_pack(class_name: str) -> str:
    cls = nodes.NODE_CLASS_MAPPINGS.get(class_name)
    pack = catalog.find_class_pack(cls) if cls else ""
    return f"the node pack {pack}" if pack else "that node pack"


def _read(root: str, paths: Iterable[str], endings: tuple[str, ...]) -> Tree:
    """Git on Windows changes the line ends, so they do not count."""
    files = (file for path in paths for file in _list_files(os.path.normpath(os.path.join(root, path)), endings))
    digest = hashlib.sha256()
    python_files = {}
    for name, path in sorted((os.path.relpath(file, root).replace(os.sep, "/"), file) for file in files):
        with open(path, "rb") as file:
            if START_TIME < os.fstat(file.fileno()).st_mtime < time.time():
                return Tree(UPDATED, {})
            text = file.read().replace(b"\r\n", b"\n")
        digest.update(name.encode() + hashlib.sha256(text).digest())
        if name.endswith(".py"):
            python_files[name] = text
    return Tree(digest.hexdigest(), python_files)


def _list_files(path: str, endings: tuple[str, ...]) -> Iterator[str]:
    if os.path.isfile(path):
        yield path
    for folder, subfolders, names in os.walk(path):
        subfolders[:] = [name for name in subfolders if name not in SKIPPED_FOLDERS and not name.startswith(".")]
        files = (os.path.join(folder, name) for name in names if name.endswith(endings))
        yield from filter(os.path.isfile, files)  # A link may lead nowhere.
