# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""Identifies the files and other state that a prompt reads, so that a result of replaced inputs is never used."""

from __future__ import annotations

import glob
import os
import re
from collections.abc import Coroutine, Iterable, Iterator
from typing import Any

import execution
import folder_paths
from comfy_execution.graph import DynamicPrompt

from .. import nodes as our_nodes
from ..errors import ClusterError
from . import graph

Stamps = dict[str, str]  # by the digest of a node

FILE_NAME = re.compile(r"[^\n\0]{1,250}\.\w{1,12}( \[\w+\])?")
EMBEDDING = re.compile(r"embedding:([^\s,:()]+)")


class Unrepeatable(Exception):
    """A node may give another output at its prompt's turn. The text names the node."""


def run_now(coroutine: Coroutine[Any, Any, Any]) -> Any:
    """Returns the result of a coroutine that never suspends. Unlike asyncio.run, it works inside an event loop."""
    try:
        coroutine.send(None)
    except StopIteration as stop:
        return stop.value
    coroutine.close()
    raise RuntimeError("the node is asynchronous")


class Stamper:
    """Stamps nodes. Any thread may use it."""

    def __init__(self) -> None:
        self._first_seen: dict[str, str] = {}  # by path, for files that ComfyUI does not read again when they change
        self._revisions: dict[str, Any] = {}  # the latest state of each loader of the cluster, by its digest

    def stamp(self, prompt: graph.Prompt, plan: graph.Plan, roots: Iterable[str]) -> Stamps:
        """Returns the stamps of roots and their ancestors, or raises Unrepeatable.

        For the running prompt it uses the values of IS_CHANGED that ComfyUI has put into it. A queued prompt gets the
        latest known revisions of the cluster's files, so that a PC does not wait for requests. If one is outdated, the
        stamps differ at the prompt's turn, and its results are discarded.
        """
        stamps, loaders = {}, graph.find_cluster_loaders(prompt)
        for node in graph.ancestors(prompt, roots):
            state = self._read_revision(prompt, node, plan.digests[node]) if node in loaders else _read_state(prompt, node)
            files = _stamp_files(prompt[node])
            if state is False and (replaced := self._remember(files)):
                raise Unrepeatable(
                    f"{graph.describe_node(prompt, node)} may still hold {os.path.basename(replaced)} as it was before "
                    "it was replaced; choose Unload Models and Execution Cache in ComfyUI's menu"
                )
            stamps[plan.digests[node]] = repr((state, files))
        return stamps

    def forget_revisions(self) -> None:
        self._revisions = {}

    def _read_revision(self, prompt: graph.Prompt, loader: str, digest: str) -> Any:
        known = self._revisions
        if "is_changed" in prompt[loader] or digest not in known:
            known[digest] = _read_state(prompt, loader)
        return known[digest]

    def note_files(self, prompt: graph.Prompt, plan: graph.Plan) -> None:
        """Remembers the files of a prompt that ComfyUI is about to run."""
        for node in plan.digests:
            self._remember(_stamp_files(prompt[node]))

    def _remember(self, files: dict[str, str]) -> str:
        """Returns a file that has changed since it was first seen, or ""."""
        changed = [path for path, stamp in files.items() if self._first_seen.setdefault(path, stamp) != stamp]
        return changed[0] if changed else ""


class LoaderStates:
    """Saves a child the requests of its loaders' IS_CHANGED while ComfyUI's stamps of these loaders stay equal."""

    def __init__(self) -> None:
        self._loaders: dict[str, dict[str, Any]] = {}  # of the previous job, by stamp; the executor writes into them

    def restore(self, prompt: graph.Prompt, stamps: dict[str, str]) -> None:
        """Copies the previous job's values into a prompt that is about to run. stamps are by the ids of its loaders."""
        for node, stamp in stamps.items():
            loader, previous = prompt[node], self._loaders.get(stamp, {})
            state = previous.get("is_changed")
            if not isinstance(state, list) or not isinstance(state[0], str):
                continue
            if loader["class_type"] == graph.MODEL_LOADER:
                state = [f"{_read_model_revision(previous)} {our_nodes.GENERATIONS.current(loader['inputs']['model'])}"]
            loader["is_changed"] = state
        self._loaders = {stamp: prompt[node] for node, stamp in stamps.items()}


def _read_state(prompt: graph.Prompt, node: str) -> Any:
    """Returns a node's IS_CHANGED, or False if it has none."""
    value = prompt[node]
    state: Any
    if value["class_type"] == graph.MODEL_LOADER:
        # Its IS_CHANGED ends with the counter of stale.py, which does not affect images and is not thread-safe.
        state = _read_model_revision(value)
    else:
        copy = DynamicPrompt({node: dict(value)})  # ComfyUI writes into the node, and saves it in the PNG
        state = run_now(execution.IsChangedCache("", copy, None).get(node))
    if any(part != part for part in (state if isinstance(state, list) else [state])):  # NaN
        raise Unrepeatable(f"{graph.describe_node(prompt, node)} may give another output each time")
    return state


def _read_model_revision(loader: dict[str, Any]) -> str | float:
    known = loader.get("is_changed")
    if isinstance(known, list) and isinstance(known[0], str):
        return known[0].rpartition(" ")[0]
    name = loader["inputs"].get("model")
    try:
        return our_nodes.revision(name) if isinstance(name, str) else float("nan")
    except ClusterError:
        return float("nan")


def _stamp_files(node: dict[str, Any]) -> dict[str, str]:
    """Returns the size, times and inode of each local file that an input of a node may name."""
    stamps = {}
    for path in _find_paths(node["inputs"].values()):
        try:
            status = os.stat(path)
        except (OSError, ValueError):
            continue
        stamps[path] = f"{status.st_size} {status.st_mtime_ns} {status.st_ctime_ns} {status.st_ino}"
    return stamps


def _find_paths(values: Iterable[Any]) -> Iterator[str]:
    for value in values:
        if isinstance(value, dict):  # as in the loaders of several LoRAs
            yield from _find_paths(value.values())
        if not isinstance(value, str):
            continue
        if FILE_NAME.fullmatch(value):
            name, folder = folder_paths.annotated_filepath(value)
            folders = [path for paths, _ in list(folder_paths.folder_names_and_paths.values()) for path in paths]
            # Joining drops a drive or a network path, so a prompt cannot make this process contact another host.
            relative = os.path.splitdrive(name)[1].lstrip("/\\")
            yield from (os.path.join(path, relative) for path in (folder or folder_paths.get_input_directory(), *folders))
        for name in EMBEDDING.findall(value):
            for folder in folder_paths.get_folder_paths("embeddings"):
                pattern = os.path.join(glob.escape(folder), "**", glob.escape(os.path.basename(name)) + "*")
                yield from sorted(glob.glob(pattern, recursive=True))
