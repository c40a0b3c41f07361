# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""Compares the files that packs find by themselves between two PCs, in their own folders or in ComfyUI's models.

No such file travels. A guest reports a *fingerprint* for each path that a pack has used there, and ComfyUI takes its
results only if this PC has the same ones. A fingerprint covers a missing file, a model file, or a *model directory* as
Hugging Face stores it. Any other file may hold its owner's secrets, so a guest does not read it.
"""

from __future__ import annotations

import functools
import hashlib
import mmap
import os
import sys
from collections.abc import Iterable, Iterator, Mapping
from typing import NamedTuple

import folder_paths

from ...comfy_internals.host import file_stamps
from ...comfy_internals.host.file_stamps import MODEL_FILE, Stamps
from ..variables import labels

MODELS_ROOT = "Models"  # It begins a name in ComfyUI's folder of models. No result of labels.name_pack has a capital.
CONFIG_FILE = "config.json"  # It marks a model directory.
SKIPPED_FOLDERS = ("__pycache__", "node_modules")
MISSING: tuple[int, ...] = ()
CHANGED = (0,)  # This fingerprint matches nothing.
CHUNK_BYTES = 1 << 20

Roots = list[tuple[str, str]]  # Each has the first part of the names in a folder, and that folder.


class Mismatch(NamedTuple):
    name: str  # For the user.
    is_missing_there: bool
    is_missing_here: bool

    def describe(self, gpu: str) -> str:
        """Returns the file's name with a relative clause. gpu is that of the guest."""
        state = f"{gpu} lacks" if self.is_missing_there else f"differs on {gpu}"
        cause = f"only {gpu} has" if self.is_missing_here else f"{state}. Copy it there"
        return f"{self.name}, which {cause}"


def list_roots(packs: Iterable[str]) -> Roots:
    return [*((labels.name_pack(pack), pack) for pack in packs), (MODELS_ROOT, folder_paths.models_dir)]


def list_models(folder: str) -> Iterator[str]:
    """Yields the model files below a folder, and the other files of its model directories."""
    seen = set()
    for path, subfolders, names in os.walk(folder, followlinks=True):
        is_new = (real := os.path.realpath(path)) not in seen
        seen.add(real)
        subfolders[:] = [name for name in subfolders if is_new and name not in SKIPPED_FOLDERS and name[0] != "."]
        is_model = path != folder and _has_model_and_config(names)
        yield from (os.path.join(path, name) for name in names if is_model or MODEL_FILE.fullmatch(name))


def is_model_directory(folder: str) -> bool:
    return os.path.isfile(os.path.join(folder, CONFIG_FILE)) and _has_model_and_config(_list_entries(folder))


def list_folder(folder: str) -> list[str]:
    """Returns the paths of a folder's entries, or [] if it cannot be listed."""
    return [os.path.join(folder, name) for name in _list_entries(folder)]


def _has_model_and_config(names: list[str]) -> bool:
    return CONFIG_FILE in names and any(map(MODEL_FILE.fullmatch, names))


def _list_entries(folder: str) -> list[str]:
    try:
        return os.listdir(folder)
    except OSError:
        return []


def _has_fingerprint(path: str, root: str) -> bool:
    if not os.path.lexists(path):
        return True
    folder = path if os.path.isdir(path) else os.path.dirname(path)
    is_model = os.path.isfile(path) and MODEL_FILE.fullmatch(os.path.basename(path)) is not None
    return is_model or os.path.normpath(folder) != os.path.normpath(root) and is_model_directory(folder)


def _read_fingerprint(path: str) -> tuple[int, ...]:
    if os.path.isdir(path):
        names = sorted(name for name in _list_entries(path) if name[0] != ".")
        return tuple(hashlib.sha256(repr(names).encode()).digest())
    try:
        return tuple(digest_file(path)) if os.path.lexists(path) else MISSING
    except OSError:
        return CHANGED


def digest_file(path: str) -> bytes:
    """Returns a digest of a file's content, or raises OSError.

    It covers the files that libraries then read unseen: an ONNX model's external weights, and a configuration's code.
    """
    folder, name = os.path.split(path)
    beside: list[str] = []
    if name.lower().endswith(".onnx"):
        beside = _find_mentioned(path, file_stamps.stamp(path), tuple(sorted(_list_entries(folder))))
    elif name == CONFIG_FILE:
        beside = sorted(each for each in _list_entries(folder) if each.endswith(".py"))
    paths = [path, *filter(os.path.isfile, (os.path.join(folder, each) for each in beside))]
    return hashlib.sha256(b"".join(_hash(each, file_stamps.stamp(each)) for each in paths)).digest()


@functools.lru_cache(1024)
def _hash(path: str, stamp: tuple[int, ...]) -> bytes:
    digest = hashlib.sha256()
    with open(path, "rb") as file:
        while chunk := file.read(CHUNK_BYTES):
            digest.update(chunk)
    return digest.digest()


@functools.lru_cache(64)
def _find_mentioned(path: str, stamp: tuple[int, ...], names: tuple[str, ...]) -> list[str]:
    """Returns the names that an ONNX file has as the location of a tensor's data."""
    if not stamp or not stamp[0]:
        return []
    with open(path, "rb") as file, mmap.mmap(file.fileno(), 0, access=mmap.ACCESS_READ) as content:
        if content.find(b"location") < 0:
            return []
        return [name for name in names if not name.endswith(".onnx") and content.find(os.fsencode(name)) >= 0]


class UsedFiles:
    """The paths that a guest's packs have used since its start, because a pack may keep what it has read."""

    def __init__(self, packs: Iterable[str], allows_models: bool) -> None:
        """Without allows_models, it accepts only missing files."""
        self._allows_models = allows_models
        self._roots = list_roots(packs)
        self._used: dict[str, tuple[str, tuple[int, ...]]] = {}  # By name: the path, and its stamp at each use.
        self._readable: dict[str, str] = {}  # The result of list_readable, by the paths with resolved folders.

    def list_readable(self) -> list[str]:
        """Returns the files that Landlock may allow. It keeps them for note_folder, whose thread may not list all.

        It returns [] before Python 3.12, which hides some native calls. Without Landlock, they stay readable.
        """
        paths = [path for _, folder in self._roots for path in list_models(folder) if os.access(path, os.R_OK)]
        folders = {folder: os.path.realpath(folder) for folder in set(map(os.path.dirname, paths))}
        self._readable = {os.path.join(folders[os.path.dirname(path)], os.path.basename(path)): path for path in paths}
        return paths if hasattr(sys, "monitoring") else []

    def note_folder(self, folder: str, is_opened: bool) -> None:
        """Notes the readable files below a folder, because native code may read them unseen.

        Unless such code has got the folder, only a model directory counts. Another one may hold all of a PC's models.
        """
        real = os.path.join(os.path.realpath(folder), "")
        if config := self._readable.get(real + CONFIG_FILE):
            self.note(os.path.dirname(config))
        for name, path in self._readable.items() if config or is_opened else ():
            is_below = name.startswith(real) or path.startswith(os.path.join(folder, ""))  # A subfolder may be a link.
            if is_below and not os.path.basename(path).startswith("."):
                self.note(path)

    def note(self, path: str) -> str:
        """Takes an absolute path. Returns its name for the user, or "" if it has no fingerprint."""
        for label, root in self._roots if self._allows_models or not os.path.lexists(path) else ():
            for folder in (root, os.path.realpath(root)):
                if path.startswith(prefix := os.path.join(folder, "")) and _has_fingerprint(path, folder):
                    parts = path.removeprefix(prefix).split(os.sep)
                    name = "/".join([label, *parts])
                    stamp = file_stamps.stamp(path)
                    if self._used.setdefault(name, (path, stamp))[1] != stamp:
                        self._used[name] = path, CHANGED
                    return _show(root, parts)
        return ""

    def read_fingerprints(self) -> Stamps:
        return {
            name: stamp and (_read_fingerprint(path) if file_stamps.stamp(path) == stamp else CHANGED)
            for name, (path, stamp) in list(self._used.items())
        }


def find_mismatch(of_guest: Mapping[str, Iterable[int]], packs: Iterable[str]) -> Mismatch | None:
    """Compares a result of UsedFiles.read_fingerprints with this PC's files."""
    roots = list_roots(packs) if of_guest else []
    for name, sent in of_guest.items():
        fingerprint = tuple(sent)
        found = list(_find(name, roots))
        if not found and fingerprint != MISSING:
            label, *parts = name.split("/")
            return Mismatch(_show(dict(roots).get(label, label), parts), False, True)
        for root, path in found:
            is_comparable = fingerprint not in (MISSING, CHANGED) and _has_fingerprint(path, root)
            if not is_comparable or _read_fingerprint(path) != fingerprint:
                return Mismatch(_show(root, name.split("/")[1:]), fingerprint == MISSING, False)
    return None


def list_paths(names: Iterable[str], packs: Iterable[str]) -> list[str]:
    """Returns this PC's paths for some names of UsedFiles.read_fingerprints."""
    roots = list_roots(packs)
    return [path for name in names for _, path in _find(name, roots)]


def _find(name: str, roots: Roots) -> Iterator[tuple[str, str]]:
    """Yields each root and path. It follows only the entries that this PC lists, so another PC cannot choose a path.

    The PCs may differ in case.
    """
    label, *parts = name.split("/")
    for root in (folder for own, folder in roots if own == label):
        paths = [root]
        for part in map(str.casefold, parts):
            paths = [os.path.join(at, each) for at in paths for each in _list_entries(at) if each.casefold() == part]
        yield from ((root, path) for path in paths)


def _show(root: str, parts: list[str]) -> str:
    return "/".join([os.path.basename(root), *parts])
