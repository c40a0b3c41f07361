# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""Notices a file that was replaced after ComfyUI had loaded it. Only the execution thread uses it.

ComfyUI's cache keeps the old weights, and another PC would load the new ones. So before a prompt that another PC may
compute, that file's nodes are evicted from ComfyUI's cache, and both PCs load the new file. Keeping the old weights
instead is not always possible, because ComfyUI may have loaded a file only for prompts that another PC has computed.
"""

from __future__ import annotations

import os
from collections.abc import Iterable
from typing import Any, NamedTuple

from ..cluster import same
from ..cluster.endpoint import state as endpoint_state
from ..comfy_internals.host import file_stamps
from ..prompts import graph
from ..workers.planning import files, offers
from ..workers.planning.files import Reference, Stamps


class Changes(NamedTuple):
    """The replaced files of one prompt."""

    replaced: list[Reference]
    unreadable: list[str]  # They are missing or still being written, so only ComfyUI's cache can run the prompt.

    def describe(self) -> str:
        """Returns a sentence for the sidebar, or "" if nothing has changed."""
        if self.unreadable:
            return (
                f"ComfyUI computes this prompt itself with the {_join(self.unreadable)} that it loaded earlier, "
                "because that file is now missing or incomplete"
            )
        if self.replaced:
            names = _join([reference.name for reference in self.replaced])
            return f"all PCs load this workflow's models again, because {names} changed on the disk"
        return ""


class LoadedFiles:
    """The stamps of the files that nodes have named since ComfyUI's cache was last emptied."""

    def __init__(self) -> None:
        self._stamps: dict[Reference, Stamps] = {}
        self._computed: set[Reference] = set()  # Their names were outputs of nodes, so any prompt may use them.
        # The id and the class of each node object that has got a file's name. A reference would keep its tensors alive.
        self._readers: dict[Reference, set[tuple[int, type]]] = {}

    def record(self, node: graph.Node | None, inputs: dict[str, Any], instance: object = None) -> set[Reference]:
        """Records and returns the files in the inputs of a node that is about to run. node is None outside the prompt.

        The first stamp stays, because a node such as ComfyUI's LoRA loader keeps a file's tensors on its instance.
        """
        constants = files.list_references(node["inputs"].values()) if node else set()
        references = files.list_references(inputs.values())
        for reference in references:
            self._readers.setdefault(reference, set()).add(identify_instance(instance))
            if reference not in self._stamps:
                self._stamps[reference] = files.stamp_reference(reference)
            if reference not in constants:
                self._computed.add(reference)
        return references

    def forget(self, references: Iterable[Reference]) -> set[tuple[int, type]]:
        """Forgets files whose outputs are evicted. Returns the node objects that may still hold their tensors."""
        readers = set()
        for reference in references:
            self._stamps.pop(reference, None)
            self._computed.discard(reference)
            readers |= self._readers.pop(reference, set())
        return readers

    def list_stamps(self, prompt: graph.Prompt) -> dict[Reference, Stamps]:
        """Returns the stamps that the files of a prompt had when ComfyUI loaded them."""
        used = _list_named(prompt).union(filter(files.stamp_reference, self._computed))
        return {each: self._stamps[each] if each in self._stamps else files.stamp_reference(each) for each in used}

    def find_changes(self, prompt: graph.Prompt) -> Changes:
        named = _list_named(prompt)
        changes = Changes([], [])
        find_agents = endpoint_state.remote_files.find_holders_in_any_folder
        for reference in sorted((named | self._computed) & self._stamps.keys()):
            before = self._stamps[reference]
            stamps = files.stamp_reference(reference)
            if stamps == before:
                continue
            is_missing = not stamps and not reference.folder  # ComfyUI only warns about a missing embedding.
            if is_missing and (find_agents(reference.name) or offers.find_missing(reference)):
                is_missing = False  # Another PC's file takes its place.
            written = [path for path in stamps if stamps[path] != before.get(path)]
            models = [path for path in written if file_stamps.MODEL_FILE.fullmatch(os.path.basename(path))]
            if not is_missing and all(map(same.is_complete, models)):
                changes.replaced.append(reference)
            elif reference in named or not is_missing:
                changes.unreadable.append(reference.name)
        return changes


def identify_instance(instance: object) -> tuple[int, type]:
    return id(instance), type(instance)


def _list_named(prompt: graph.Prompt) -> set[Reference]:
    return files.list_references(value for node in prompt.values() for value in node["inputs"].values())


def _join(names: list[str]) -> str:
    return " and ".join(names)
