# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""Has another PC copy the files of a prompt's models before a job needs them, and describes the progress."""

from __future__ import annotations

import logging
import math
import threading
import time
import urllib.parse
from collections.abc import Callable, Iterator

from ....client import Client
from ....endpoint import faults, namesakes
from ....endpoint import state as endpoint_state
from ....errors import ClusterError
from ....models import state as models_state
from ....node_classes import loaders
from ....prompts import graph, moves, plan
from ...view.activities import Copy

log = logging.getLogger("distorch")

REPEAT_SECONDS = 60.0  # between two requests for the same files, because each one has all PCs check them
TIMEOUT_SECONDS = 5.0
MAX_FILES = 32  # of one request, which is the coordinator's limit
SKIPPED_CODES = ("not_found", "bad_request", "conflict", "unsupported")  # a job reports why such a file is unusable


class CopyStarter:
    """Calls start_copies in the background. Any thread may use it."""

    def __init__(self, clock: Callable[[], float] = time.monotonic) -> None:
        self._clock = clock
        self._lock = threading.Lock()
        self._due: dict[tuple[str, ...], float] = {}  # the time of the next request, by PC and loaders

    def start(self, prompt: graph.Prompt, node: str) -> threading.Thread | None:
        """Returns the thread that makes the request, or None if the same one is running or recent."""
        own = plan.find_cluster_loaders(prompt)
        key = (node, *sorted(map(graph.digest, own.values())))
        with self._lock:
            now = self._clock()
            self._due = {known: due for known, due in self._due.items() if due > now}
            if not own or key in self._due:
                return None
            self._due[key] = math.inf
        thread = threading.Thread(target=self._request, args=(own, node, key), name="distorch-copies", daemon=True)
        thread.start()
        return thread

    def _request(self, prompt: graph.Prompt, node: str, key: tuple[str, ...]) -> None:
        try:
            start_copies(prompt, node)
        except ClusterError as e:
            log.debug("distorch: the copies to %s wait for its first job: %s", node, e)
        finally:
            with self._lock:
                self._due[key] = self._clock() + REPEAT_SECONDS


def start_copies(prompt: graph.Prompt, node: str) -> None:
    """Starts the copies of the files that the pack's loaders in a prompt name. It raises ClusterError."""
    own = plan.find_cluster_loaders(prompt).values()
    ordered = sorted(own, key=lambda loader: loader["class_type"] not in moves.DIFFUSION_LOADERS)
    ids: list[str] = []
    for loader in ordered:
        try:
            for folder, reference in _list_references(loader):
                ids.append(endpoint_state.cluster.check(reference, folder)["id"])
        except ClusterError as e:
            if e.code not in SKIPPED_CODES:
                raise
    if files := list(dict.fromkeys(filter(None, ids))):
        endpoint_state.cluster.client().send("POST", _build_route(node), {"files": files[:MAX_FILES]})


def _list_references(loader: graph.Node) -> Iterator[tuple[str, str]]:
    """Yields the folder and the name or id of each file, as the loader itself would ask for it."""
    inputs = {name: value for name, value in loader["inputs"].items() if not graph.is_link(value)}
    if loader["class_type"] == moves.MODEL_LOADER:
        model = inputs.get("model", "")
        expected_id = namesakes.identify_replaced_model(model, inputs.get("instead_of", ""))
        yield "", namesakes.check_name(endpoint_state.cluster, model, expected_id)
        return
    classes = [loaders.NODES[loader["class_type"]][0]]
    if classes[0] is loaders.LoadLTXTextEncoder:  # its projection is in a checkpoint
        classes.append(loaders.LoadCheckpoint)
    for cls in classes:
        for name in filter(None, cls.file_names(inputs)):
            reference = namesakes.check_name(
                endpoint_state.cluster, name, cls.identify_replaced(name, inputs), cls.FOLDER
            )
            yield cls.FOLDER, reference
            if cls is loaders.LoadCLIP and cls.needs_name(name):
                if tower := models_state.towers.find_name(endpoint_state.cluster, name, cls.revision(reference)):
                    yield cls.FOLDER, tower


def read_progress(client: Client, node: str) -> Copy | None:
    """Returns the progress of the files that a PC is copying, or None if there are none. It raises ClusterError."""
    try:
        progress = client.get(_build_route(node), TIMEOUT_SECONDS)
    except ClusterError as e:
        if e.code == "not_found":  # the PC has left
            return None
        raise
    if not progress["total_bytes"]:
        return None
    copy = Copy(node, progress["copied_bytes"], progress["total_bytes"], progress["seconds_left"])
    if progress.get("error") and not copy.seconds_left:
        return copy._replace(failure=faults.SUMMARIES["copy"].format(node=node), error=progress["error"])
    return copy


def _build_route(node: str) -> str:
    return f"/v1/nodes/{urllib.parse.quote(node, safe='')}/copies"
