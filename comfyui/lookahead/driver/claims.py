# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""Leaves a further GPU of this PC to ComfyUI while its workflows use it. ComfyUI then *claims* that GPU."""

from __future__ import annotations

import heapq
import logging
import threading
from collections.abc import Callable, Collection, Iterable, Sequence
from typing import Any

from ... import connection
from ...endpoint import state as endpoint_state
from ...errors import ClusterError
from ...prompts import graph
from ..core.gpus import GPU
from ..core.state import WINDOW
from . import workflow_devices
from .comfyui_gpus import ComfyUIGPUs
from .gpus import Usage

log = logging.getLogger("distorch")

VACATE_SECONDS = 10.0  # A prompt waits at most so long for its GPUs.
FREE_SECONDS = 5.0  # For the answer to one request.
RETRY_SECONDS = 0.25
MAX_FREE_REQUESTS = 8  # A model that an operator has deployed never leaves.
HOLDS_MEMORY = 'ComfyUI holds memory on it. Press "Unload Models" to free it'
IS_DEFAULT = "another node pack has made it ComfyUI's default GPU"


class Claims:
    def __init__(self, queue: Any) -> None:
        """queue is ComfyUI's PromptQueue."""
        self._queue = queue
        self._gpus = ComfyUIGPUs()
        self._default: int | None = None  # As of the start of the latest prompt.
        self._chosen: dict[int, tuple[graph.Prompt, dict[int, str]]] = {}  # By id(prompt). It is never changed.
        self._vacated: set[tuple[int, str]] = set()  # The claims of the latest prompt, each with its cause.

    def read_usage(self, of_children: frozenset[str] = frozenset()) -> Usage:
        """Returns the GPUs that ComfyUI uses now, or for its next prompts. Any thread may call it."""
        others = self._gpus.others
        reasons = {index: HOLDS_MEMORY for index in others if self._gpus.holds_memory(index)}
        if (default := self._default) is not None:
            reasons[default] = IS_DEFAULT
        for index, node in self._read_queue().items() if others else ():
            reasons[index] = f"{node} of a running or queued prompt uses it"
        # A GPU without a claim may get a model, so the next claim must empty it again.
        self._vacated = {claim for claim in self._vacated if claim[0] in reasons}
        claims = tuple((others[index], reason) for index, reason in sorted(reasons.items()))
        return Usage(self._gpus.own, claims, of_children)

    def begin_prompt(self, prompt: graph.Prompt, outputs: Iterable[str]) -> bool:
        """Returns whether a prompt needs a GPU that the previous one did not claim. The execution thread calls it."""
        others = self._gpus.others
        if not others:
            return False
        self._default = self._gpus.find_default()
        claims = {(index, "chosen") for index in workflow_devices.find_chosen(prompt, outputs, others)}
        claims |= {(index, "held") for index in others if index == self._default or self._gpus.holds_memory(index)}
        has_new_claim = bool(claims - self._vacated)
        self._vacated = claims
        return has_new_claim

    def _read_queue(self) -> dict[int, str]:
        """Returns a node for each GPU that a prompt chooses. The earliest prompt counts."""
        with self._queue.mutex:
            running = list(self._queue.currently_running.values())
            waiting = heapq.nsmallest(WINDOW, self._queue.queue, key=lambda entry: entry[:2])
        known = self._chosen
        chosen = {}
        for _, _, prompt, _, outputs, *_ in (*running, *waiting):
            entry = known.get(id(prompt))
            chosen[id(prompt)] = entry or (prompt, workflow_devices.find_chosen(prompt, outputs, self._gpus.others))
        self._chosen = chosen
        return {index: node for _, nodes in reversed(chosen.values()) for index, node in nodes.items()}


def vacate(read_gpus: Callable[[], Sequence[GPU]], may_have_job: Callable[[Collection[str]], bool]) -> None:
    """Waits until the jobs on the claimed GPUs have ended, and has the agent's models leave them.

    read_gpus asks the cluster. It returns after VACATE_SECONDS at the latest, and sends no request after that.
    """
    if not connection.given():
        return
    is_over = threading.Event()

    def run() -> None:
        try:
            _free_claimed(read_gpus, may_have_job, is_over)
        except ClusterError as error:
            log.warning("distorch: cannot unload the cluster's models from the GPUs that this prompt uses: %s", error)

    thread = threading.Thread(target=run, name="distorch-vacate", daemon=True)
    thread.start()
    thread.join(VACATE_SECONDS)
    is_over.set()


def _free_claimed(
    read_gpus: Callable[[], Sequence[GPU]], may_have_job: Callable[[Collection[str]], bool], is_over: threading.Event
) -> None:
    names = [gpu.name for gpu in read_gpus() if gpu.is_claimed]
    if not names:
        return
    while may_have_job(names) and not is_over.wait(RETRY_SECONDS):
        pass
    if occupied := free_agents_models(read_gpus, names, is_over):
        log.warning("distorch: this prompt uses %s, but a model of the cluster is still there", ", ".join(occupied))


def free_agents_models(read_gpus: Callable[[], Sequence[GPU]], names: Collection[str], is_over: threading.Event) -> list[str]:
    """Has the agent's models leave some GPUs. Returns those that still hold one. It raises ClusterError.

    The request is repeated, because the coordinator skips a model until a cancelled forward has ended.
    """
    attempt = 0
    while True:
        occupied = [gpu for gpu in read_gpus() if gpu.name in names and gpu.holds_agents_model]
        devices = [f"{gpu.node}/{gpu.device}" for gpu in occupied]
        if not occupied or attempt == MAX_FREE_REQUESTS or is_over.wait(RETRY_SECONDS if attempt else 0):
            return devices
        # The models leave RAM too, which ComfyUI needs now. An older coordinator can only free all GPUs.
        body = {"devices": devices, "free_memory": True} if occupied[0].is_excludable else {"unload_models": True}
        endpoint_state.cluster.client().send("POST", "/v1/free", body, FREE_SECONDS)
        attempt += 1
