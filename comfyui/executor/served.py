# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""Keeps the cluster's models out of the prompts that use ComfyUI's. Only the execution thread uses it.

A served sampler is cached under the user's key, together with outputs such as an unconnected MODEL. Once the user
connects one, that sampler gets another key, and so runs again.

The same holds for the results of a prompt with missing files. Any version of ComfyUI may have computed those, so a
prompt without such files gets other keys.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterable
from typing import Any, NamedTuple

from ..lru import LRU
from ..prompts.graph import Link, Prompt, ancestors, describe_node, links
from ..prompts.plan import CHAINING_CLASSES, Plan, WorkerKind, is_chained

MAX_KEYS = 1024


class _Holder(NamedTuple):
    sockets: frozenset[int]  # that hold a model of the cluster
    has_model_in_latent: bool


class Served:
    def __init__(self) -> None:
        self._holders: LRU[Any, _Holder] = LRU(MAX_KEYS)  # by key
        self._prompt: Prompt = {}  # the nodes that the running prompt needs, each after its ancestors
        self._links: set[Link] = set()
        self._before_chained: set[str] = set()
        self._renamed: set[str] = set()
        # The running prompt's nodes that no guest's result reaches. It is None for a prompt without missing files.
        self._independent: set[str] | None = None
        self._unproven: set[int] = set()  # The hashes of the other nodes' keys. A collision only runs a node again.

    def begin(self, prompt: Prompt, outputs: Iterable[str], plan: Plan | None = None) -> None:
        self._prompt = used = {node: prompt[node] for node in ancestors(prompt, outputs)}
        self._links = {link for value in used.values() for link in links(value).values()}
        self._before_chained = set(
            ancestors(used, [links(value)["latent_image"][0] for value in used.values() if is_chained(value)])
        )
        self._renamed = set()
        self._independent = None
        if plan is not None and plan.missing_files and (job := plan.find_job(WorkerKind.CONSENTING) or plan.find_job()):
            self._independent = set()
            for node, value in used.items():
                sources = (source for source, _ in links(value).values())
                if node not in job.adoptable and self._independent.issuperset(sources):
                    self._independent.add(node)

    def choose_key(self, node: str, key: Any) -> Any:
        """Returns the key of a node of the running prompt. key is the one that ComfyUI has computed."""
        if self._independent is None:
            if self._unproven and hash(key) in self._unproven:
                key = key, "without missing files"
        elif node not in self._independent:
            self._unproven.add(hash(key))
        if not self._holders or (holder := self._holders.get(key)) is None:
            return key
        is_connected = any((node, socket) in self._links for socket in holder.sockets)
        if is_connected or holder.has_model_in_latent and node in self._before_chained:
            self._renamed.add(node)
            return key, "with ComfyUI's models"
        return key

    def describe_repetition(self, is_cached: Callable[[str], object]) -> str:
        """Returns a note if a node of the running prompt runs again for that reason, or ""."""
        for node in self._prompt:
            if node in self._renamed and not is_cached(node):
                return (
                    f"{describe_node(self._prompt, node)} runs again in ComfyUI, which rounds differently, "
                    "because it now passes its model on"
                )
        return ""

    def record(self, plan: Plan, served: Collection[str], find_key: Callable[[str], Any]) -> None:
        """Notes the outputs of the prompt that has ended.

        served are its nodes with the cluster's models and the user's keys.
        """
        carriers: set[str] = set()
        for node, value in self._prompt.items() if served or self._holders else ():
            known = self._holders.pop(key := find_key(node), _Holder(frozenset(), False))
            sockets = known.sockets | {
                socket for source, socket in plan.unused_objects if source == node and node in served
            }
            inherits = any(source in carriers for source, _ in links(value).values())
            if known.has_model_in_latent or inherits or node in served and CHAINING_CLASSES.search(value["class_type"]):
                carriers.add(node)
            if sockets or node in carriers:
                self._holders[key] = _Holder(sockets, node in carriers)
