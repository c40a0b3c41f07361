# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""Finds the files that a node names: in ComfyUI's model folders, and on the cluster."""

from __future__ import annotations

import glob
import os
import re
import stat
from collections.abc import Callable, Iterable, Iterator
from typing import Any, NamedTuple

import folder_paths

from ...cluster.endpoint import state as endpoint_state
from ...comfy_internals.host.file_stamps import MODEL_FILE
from ...errors import ClusterError
from ...prompts import graph, plan
from ...prompts.moves import LORA_FOLDER

EMBEDDING = re.compile(r"embedding:(\s*)((?:\\[()]|[^\s,:()<\[])+)")
ESCAPED_PARENTHESIS = re.compile(r"\\([()])")  # ComfyUI removes the backslash before it looks for an embedding.
LORA_TAG = re.compile(r"<lora:([^:>\n]+)")  # Several packs load the LoRAs that a text names this way.
EMBEDDING_FOLDER = "embeddings"
EMBEDDING_ENDINGS = ("", ".safetensors", ".pt", ".bin")  # ComfyUI appends these to the name in a text.
# This depth of lists and dictionaries reaches a stack of LoRAs, but not the nodes of a hidden input with the prompt.
MAX_INPUT_DEPTH = 3
TOGGLES = ("on", "active", "enabled")  # The entries of LoRA stacks have one of these keys.

Stamps = dict[str, tuple[int, ...]]  # the size, times and inode of files, by path
EntryFilter = Callable[[dict[Any, Any]], bool]  # It gets each dictionary in an input.


class Reference(NamedTuple):
    """A file as an input names it."""

    folder: str  # the kind of folder for a name that may lack its extension, or "" for a file of any model folder
    name: str


def measure_models(*listed: graph.Node) -> int:
    """Returns the bytes of the local model files that nodes name. LoRAs do not count, because they stay in RAM.

    A file counts once, because each of its loaders keeps another part, as with LTX-2's checkpoint.
    """
    texts = {text for node in listed for text in _find_texts(node["inputs"].values())}
    names = [name for name in texts if MODEL_FILE.fullmatch(name)]
    names = [name for name in names if not any(_find_files(name, [LORA_FOLDER]))]
    return sum(max((status.st_size for _, status in _find_files(name)), default=0) for name in names)


def list_references(
    values: Iterable[Any], is_skipped: EntryFilter | None = None, includes_prose: bool = False
) -> set[Reference]:
    """Returns the model files, embeddings and LoRA tags in the values of inputs, except those in skipped entries.

    ComfyUI accepts a space after "embedding:", but prose has one too. Such a name counts only if ComfyUI has that file,
    or with includes_prose.
    """
    references = set()
    for text in _find_texts(values, is_skipped):
        if MODEL_FILE.fullmatch(text):
            references.add(Reference("", text))
        for space, escaped_name in EMBEDDING.findall(text):
            name = ESCAPED_PARENTHESIS.sub(r"\1", escaped_name)
            if not space or includes_prose or find_embeddings(name):
                references.add(Reference(EMBEDDING_FOLDER, name))
        references.update(Reference(LORA_FOLDER, name) for name in LORA_TAG.findall(text))
    return references


def is_disabled(entry: dict[Any, Any]) -> bool:
    return any(entry.get(key) is False for key in TOGGLES)


def stamp_reference(reference: Reference) -> Stamps:
    """Returns the stamp of each local file that a reference may mean."""
    statuses: list[tuple[str, os.stat_result]] = []
    stem = os.path.basename(reference.name)
    if reference.folder == EMBEDDING_FOLDER:
        for folder in folder_paths.get_folder_paths(EMBEDDING_FOLDER):
            pattern = os.path.join(glob.escape(folder), "**", glob.escape(stem) + "*")
            statuses += _read_status(glob.glob(pattern, recursive=True))
    elif reference.folder == LORA_FOLDER:
        for name in folder_paths.get_filename_list(LORA_FOLDER):
            if matches_tag(name, reference.name):
                statuses += _find_files(name, [LORA_FOLDER])
    else:
        statuses += _find_files(reference.name)
    return {
        path: (s.st_size, s.st_mtime_ns, s.st_ctime_ns, s.st_ino) for path, s in statuses if stat.S_ISREG(s.st_mode)
    }


def matches_tag(file: str, tag: str) -> bool:
    """Returns whether the name in a LoRA tag may mean a file. Packs accept it without its folder and its ending."""
    name, wanted = (text.replace("\\", "/").rpartition("/")[2] for text in (file, tag))
    return wanted in (name, os.path.splitext(name)[0])


def is_local(reference: Reference) -> bool:
    """Returns whether ComfyUI has a file that a reference means."""
    if reference.folder != EMBEDDING_FOLDER:
        return bool(stamp_reference(reference))
    return bool(find_embeddings(reference.name))


def list_kinds(name: str) -> list[str]:
    """Returns the kinds of folders in which ComfyUI has a model file."""
    return sorted(kind for kind in list(folder_paths.folder_names_and_paths) if any(_find_files(name, [kind])))


def list_aliases(kinds: Iterable[str]) -> list[str]:
    """Returns some kinds of folders, and those that a pack has registered for the same paths, such as unet_gguf."""
    listed = dict(folder_paths.folder_names_and_paths)
    paths = {path for kind in kinds if kind in listed for path in listed[kind][0]}
    return sorted(kind for kind, entry in listed.items() if not paths.isdisjoint(entry[0]))


def find_embeddings(name: str) -> set[str]:
    """Returns the file that ComfyUI would choose for a name in each folder. It searches the folders in any order."""
    folders = folder_paths.get_folder_paths(EMBEDDING_FOLDER)
    subfolders = (path for folder in folders for path, _, _ in os.walk(folder, followlinks=True))
    names = [_make_relative(name + ending) for ending in EMBEDDING_ENDINGS]
    candidates = ((os.path.abspath(os.path.join(path, each)) for each in names) for path in subfolders)
    return {next(filter(os.path.isfile, paths), "") for paths in candidates} - {""}


def stamp(node: graph.Node) -> Stamps:
    """Returns the stamp of each local file that a node may read."""
    references = list_references(node["inputs"].values())
    return {path: value for reference in references for path, value in stamp_reference(reference).items()}


def identify_reference(reference: Reference) -> str:
    """Returns a digest of the stamps of the files that a reference may mean, or "" if there is none."""
    stamps = stamp_reference(reference)
    return graph.digest(stamps) if stamps else ""


def identify(node: graph.Node) -> list[str]:
    """Identifies a node's files for the key of a call. It has no path, because a guest on another PC gets it."""
    return sorted(filter(None, map(identify_reference, list_references(node["inputs"].values()))))


def check_copies(prompt: graph.Prompt) -> None:
    """Raises ClusterError if read_revisions has found that the PCs have different files of a name.

    Another PC would use its own file, and a comparison with ComfyUI's file only samples it.
    """
    for value in plan.find_cluster_loaders(prompt).values():
        for name in _find_texts(value["inputs"].values()):
            if warning := endpoint_state.cluster.find_warning(name):
                raise ClusterError(warning, "conflict")


def _find_texts(
    values: Iterable[Any], is_skipped: EntryFilter | None = None, depth: int = MAX_INPUT_DEPTH
) -> Iterator[str]:
    for value in values:
        if isinstance(value, str):
            yield value
        elif is_skipped is not None and isinstance(value, dict) and is_skipped(value):
            continue
        elif depth and isinstance(value, (dict, list, tuple)):  # as in the loaders and stacks of several LoRAs
            yield from _find_texts(value.values() if isinstance(value, dict) else value, is_skipped, depth - 1)


def _find_files(name: str, kinds: Iterable[str] | None = None) -> Iterator[tuple[str, os.stat_result]]:
    listed = dict(folder_paths.folder_names_and_paths)
    folders = {folder for kind in kinds or listed if kind in listed for folder in listed[kind][0]}
    return _read_status(os.path.join(folder, _make_relative(name)) for folder in folders)


def _make_relative(name: str) -> str:
    """Drops a drive or a network path, so that a prompt cannot make this process contact another host."""
    return os.path.splitdrive(name)[1].lstrip("/\\")


def _read_status(paths: Iterable[str]) -> Iterator[tuple[str, os.stat_result]]:
    for path in paths:
        try:
            yield path, os.stat(path)
        except (OSError, ValueError):
            continue
