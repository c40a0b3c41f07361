# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""Evicts the entries of a child's cache that a new ComfyUI would compute differently."""

from __future__ import annotations

import dataclasses
from collections.abc import Collection, Iterable
from typing import Any

import torch

from ...comfy_internals.host import file_stamps, values
from ...node_outputs.calls.digests import digest_tensor
from ...node_outputs.outputs import description, model_changes, results, tracer
from ...node_outputs.outputs.lineage import Digest, Traced
from ...prompts import graph
from ...scheduler.queued import Outputs
from .fresh_models import LoadedPatcher


@dataclasses.dataclass
class Entry:
    """What is known about a node's outputs from the time when they were new."""

    files: file_stamps.Stamps
    state: str  # The result of describe_objects. It is empty for a loader, whose models may keep any state.
    patchers: list[LoadedPatcher]  # Those of a loader.
    has_changed_model: bool
    is_adoptable: bool = False  # In the job that has run it. ComfyUI's cache has a proxy only for an adoptable node.
    conditions: results.Conditions | None = None
    result: results.Result | None = None
    stored_name: str = ""  # If ComfyUI has that result under this name, a later job does not send it again.
    is_lost: bool = False  # ComfyUI may have discarded what the node has sent.
    is_shortened: bool = False  # Its sampling has ended after the first steps.
    executed: bytes = b""  # See ExecutedLines.encode.
    data: str = ""  # It describes the outputs that are data, into which a later node may write.

    def is_outdated(self, outputs: Outputs, digest: Digest) -> bool:
        if self.is_lost or self.is_shortened or file_stamps.find_changed(self.files):
            return True
        if self.state and self.state != describe_objects(outputs):
            return True
        return self.result is not None and self.data != describe_outputs(outputs, digest)


class FreshCache:
    """Only the thread that executes nodes uses it."""

    def __init__(self, digest: Digest = digest_tensor) -> None:
        self._digest = digest
        self._entries: dict[Any, Entry] = {}  # By the keys of ComfyUI's cache.
        self._keys: dict[str, Any] = {}  # By the nodes of the running job.

    def begin_job(self, prompt: graph.Prompt, cache: Any, adoptable: Collection[str]) -> dict[str, Entry]:
        """Returns the nodes that stay cached. prompt has each node after its ancestors.

        A job without adoptable nodes sends no results, so it can use the entries of any job.
        """
        self._keys = {node: cache.cache_key_set.get_data_key(node) for node in prompt}
        try:
            valid = self._list_valid(prompt, cache, adoptable)
        except Exception:  # A node may have put any object into a cached value.
            valid = {}
        kept = {self._keys[node] for node in valid}
        if any(entry.has_changed_model for key, entry in self._entries.items() if key not in kept):
            valid = {}  # That node would add to its own change, so the loaders run again too.
        for node in prompt.keys() - valid.keys():
            cache.set_local(node, None)
        self._entries = {self._keys[node]: entry for node, entry in valid.items()}
        return valid

    def _list_valid(self, prompt: graph.Prompt, cache: Any, adoptable: Collection[str]) -> dict[str, Entry]:
        valid = {}
        changed = set()  # The keys of the nodes whose descendants must run again.
        for node, value in prompt.items():
            key = self._keys[node]
            entry = self._entries.get(key)
            if (cached := cache.get_local(node)) is None:
                continue
            is_derived = any(self._keys[source] in changed for source, _ in graph.links(value).values())
            is_replanned = entry is not None and bool(adoptable) and entry.is_adoptable != (node in adoptable)
            if entry is None or is_derived or is_replanned or entry.is_outdated(cached.outputs, self._digest):
                changed.add(key)
                continue
            valid[node] = entry
            if [patcher for patcher in entry.patchers if patcher.restore()]:
                changed.add(key)
        return valid

    def add(
        self, node: str, outputs: Outputs, files: file_stamps.Stamps, takes_model: bool, has_changed_model: bool
    ) -> Entry:
        by_socket = {str(socket): listed for socket, listed in enumerate(outputs)}
        if not takes_model and any(isinstance(value, torch.nn.Module) for value in tracer.list_objects(by_socket)):
            patchers = filter(model_changes.is_watched, tracer.list_patchers(by_socket))
            entry = Entry(files, "", list(map(LoadedPatcher, patchers)), has_changed_model)
        else:
            entry = Entry(files, describe_objects(outputs), [], has_changed_model)
        self._entries[self._keys[node]] = entry
        return entry

    def clear(self) -> None:
        self._entries = {}

    def list_equal(self, node: str) -> list[str]:
        """Returns a node and those with the same class and inputs. ComfyUI's executor runs only one of them."""
        return [other for other, key in self._keys.items() if key == self._keys.get(node)] or [node]

    def list_files(self, nodes: Iterable[str]) -> file_stamps.Stamps:
        entries = filter(None, (self._entries.get(self._keys[node]) for node in nodes))
        return {path: stamp for entry in entries for path, stamp in entry.files.items()}


def describe_outputs(outputs: Outputs, digest: Digest) -> str:
    return description.describe_data([listed for listed in outputs if values.is_data(listed)], digest)


def describe_objects(lists: Iterable[list[Any]]) -> str:
    return description.describe_state([listed for listed in lists if isinstance(listed, Traced)])
