# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""Compares a guest's repeat of a prompt with ComfyUI's own outputs, and stores the proofs of its version."""

from __future__ import annotations

import json
import logging
import os
import threading
from collections.abc import Callable, Mapping

import folder_paths

from ...host import private_file, values
from ...prompts import graph
from ...prompts.plan import Plan
from ..core.queued import Outputs
from ..core.workers.job import Job
from ..outputs import description
from .job_data.node_results import NodeResults

log = logging.getLogger("distorch")

FILE = "distorch-versions.json"
MAX_PROOFS = 1024
MAX_STORED_BYTES = 1 << 20

Digests = Mapping[str, list[str]]  # By node: a digest of each output, or "" for one that holds objects.


def digest_outputs(plan: Plan, find_outputs: Callable[[str], Outputs | None]) -> Digests:
    """Describes the results of the nodes that a guest would compute for an output plan."""
    found = ((node, find_outputs(node)) for node in plan.for_guest.adoptable)
    return {node: list(map(_digest, outputs)) for node, outputs in found if outputs is not None}


def _digest(listed: list[object] | None) -> str:
    return graph.digest(description.describe_data(listed)) if listed is not None and values.is_data(listed) else ""


def find_difference(job: Job, sent: NodeResults) -> str:
    """Returns the first node whose data is not exactly ComfyUI's, or "". So each later node had ComfyUI's inputs."""
    expected = job.subject
    assert isinstance(expected, Mapping)
    for node in job.cut.prompt:  # Each node follows its ancestors.
        if not sent.has_result(node):
            if node in job.own_plan.loaders:
                return node
            continue
        try:
            digests = list(map(_digest, sent.read_result(node)["outputs"]))
        except Exception:  # Another PC may send any values.
            return node
        if not digests or any(digests) and digests != expected.get(node):  # Results of model calls prove nothing.
            return node
    return ""


class Store:
    """Any thread may use it. A pair identifies the sources of two ComfyUIs, and a key is a Plan.version_key."""

    def __init__(self) -> None:
        self._lock = threading.Lock()
        self._proofs: list[tuple[str, str]] | None = None  # The pairs and keys, the latest last.

    def list_keys(self, pair: str) -> frozenset[str]:
        with self._lock:
            return frozenset(key for known, key in self._load() if known == pair)

    def add(self, pair: str, key: str) -> None:
        with self._lock:
            self._proofs = [*self._load(), (pair, key)][-MAX_PROOFS:]
            try:
                private_file.write(_find_path(), json.dumps(self._proofs))
            except OSError as error:
                log.warning("distorch: cannot write %s (%s); make its folder writable", _find_path(), error)

    def _load(self) -> list[tuple[str, str]]:
        """A missing or damaged file counts as empty."""
        if self._proofs is None:
            try:
                with open(_find_path(), "rb") as file:
                    self._proofs = [(str(pair), str(key)) for pair, key in json.loads(file.read(MAX_STORED_BYTES))]
            except (OSError, RecursionError, TypeError, ValueError):
                self._proofs = []
        return self._proofs


def _find_path() -> str:
    return os.path.join(folder_paths.get_user_directory(), FILE)
