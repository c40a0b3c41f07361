# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""Leaves a GPU of this PC to ComfyUI while its workflows use it. ComfyUI then *claims* that GPU.

A child may still use a claimed GPU on which ComfyUI has only VAEs and encoders, if the memory holds both.
"""

from __future__ import annotations

import functools
import heapq
import logging
import math
import threading
from collections.abc import Callable, Collection, Iterable, Sequence
from typing import Any

from ...cluster import connection, sharing
from ...cluster.endpoint import state as endpoint_state
from ...errors import ClusterError
from ...prompts import graph
from ...scheduler.gpus import GPU
from ...scheduler.state import WINDOW
from ..planning import files
from . import gpus, workflow_devices
from .comfyui_gpus import ComfyUIGPUs
from .gpus import Claim, Usage

log = logging.getLogger("distorch")

VACATE_SECONDS = 10.0  # A prompt waits at most so long for its GPUs.
FREE_SECONDS = 5.0  # It is the timeout of one request.
RETRY_SECONDS = 0.25
MAX_FREE_REQUESTS = 8  # A model that an operator has deployed never leaves.
MAX_WEIGHT_SHARE = 2 / 3  # If ComfyUI and a child share a GPU, the rest of it is for their activations.
HOLDS_MEMORY = 'ComfyUI holds memory on it. Press "Unload Models" to free it'
IS_DEFAULT = "another node pack has made it ComfyUI's default GPU"
STILL_OCCUPIED = "distorch: this prompt uses %s, but a model of the cluster is still there"
NOT_FREED = """distorch: the cluster's models may still be on ComfyUI's GPU: %s. "Unload Models" frees it"""


class _Demand:
    """What one prompt needs of the further GPUs. It measures files only when that matters."""

    def __init__(self, prompt: graph.Prompt, outputs: Iterable[str], indexes: Collection[int]) -> None:
        self._prompt = prompt  # It also keeps its id valid.
        self._outputs = list(outputs)
        self.chosen = workflow_devices.find_chosen(prompt, self._outputs, indexes)

    @functools.cached_property
    def job_bytes(self) -> int:
        """The size of the models that a child would load for it."""
        return files.measure_models(*workflow_devices.list_needed(self._prompt, self._outputs))

    @functools.cached_property
    def placed_bytes(self) -> dict[int, float]:
        """The size of ComfyUI's models on each chosen GPU. It is infinite if ComfyUI needs that whole GPU."""
        chosen = self.chosen.items()
        return {
            index: math.inf if choice.parts is None else files.measure_models(*choice.parts.values())
            for index, choice in chosen
        }


class Claims:
    def __init__(self, queue: Any) -> None:
        """queue is ComfyUI's PromptQueue."""
        self._queue = queue
        self._gpus = ComfyUIGPUs()
        self._default: int | None = None  # As of the start of the latest prompt.
        self._latest: _Demand | None = None  # A child may load that prompt's models after its end.
        self._demands: dict[int, _Demand] = {}  # Of the queue, by id(prompt). It is never changed.
        self._vacated: set[tuple[int, str]] = set()  # The claims of the latest prompt, each with its cause.
        self._emptied: set[int] = set()  # The claimed GPUs that have lost all models from before their claims.

    def read_usage(self, of_children: frozenset[str] = frozenset()) -> Usage:
        """Returns the GPUs that ComfyUI uses now, or for its next prompts. Any thread may call it."""
        others = self._gpus.others
        reasons = {index: HOLDS_MEMORY for index in others if self._gpus.holds_memory(index)}
        if (default := self._default) is not None:
            reasons[default] = IS_DEFAULT
        demands = self._read_queue() if others else []
        latest = self._latest
        for index, choice in latest.chosen.items() if latest else ():
            if index in self._emptied and self._fits_child(index, demands):  # A new claim would restart the child.
                reasons[index] = f"{choice.node} of the latest prompt uses it"
        for demand in reversed(demands):  # The earliest prompt counts.
            for index, choice in demand.chosen.items():
                reasons[index] = f"{choice.node} of a running or queued prompt uses it"
        # A GPU without a claim may get a model, so the next claim must empty it again.
        self._vacated = {claim for claim in self._vacated if claim[0] in reasons}
        self._emptied = emptied = self._emptied & reasons.keys()
        claims = tuple(
            Claim(others[index], reason, index in emptied and self._fits_child(index, demands))
            for index, reason in sorted(reasons.items())
        )
        return Usage(self._gpus.own, claims, of_children)

    def begin_prompt(self, prompt: graph.Prompt, outputs: Iterable[str]) -> bool:
        """Returns whether a prompt needs more of a GPU than the previous one did. The execution thread calls it."""
        others = self._gpus.others
        if not others:
            return False
        self._default = self._gpus.find_default()
        self._latest = latest = _Demand(prompt, outputs, others)
        claims = {(index, "chosen") for index in latest.chosen}
        claims |= {(index, "held") for index in others if index == self._default or self._gpus.holds_memory(index)}
        claims |= {(index, "whole") for index, _ in claims if not self._fits_child(index, [])}
        has_new_claim = bool(claims - self._vacated)
        self._vacated = claims
        return has_new_claim

    def note_vacated(self) -> None:
        """Is called when the agent and the children have left the GPUs of the latest prompt."""
        self._emptied = self._emptied | {index for index, _ in self._vacated}

    def forget_latest(self) -> None:
        """Is called when the user unloads all models. The latest prompt then no longer claims a GPU."""
        self._latest = None

    def _fits_child(self, index: int, queued: Sequence[_Demand]) -> bool:
        """Returns whether a GPU holds the models of each prompt's job, beside the VAEs and encoders of ComfyUI."""
        demands = [*queued, *filter(None, [self._latest])]
        placed = max([self._gpus.measure_weights(index), *(each.placed_bytes.get(index, 0) for each in demands)])
        needed = placed + max((each.job_bytes for each in demands), default=0)
        return index != self._default and needed < MAX_WEIGHT_SHARE * self._gpus.read_total_bytes(index)

    def _read_queue(self) -> list[_Demand]:
        """Returns the demands of the running and the next prompts, in their order."""
        with self._queue.mutex:
            running = list(self._queue.currently_running.values())
            waiting = heapq.nsmallest(WINDOW, self._queue.queue, key=lambda entry: entry[:2])
        known = self._demands
        self._demands = demands = {
            id(prompt): known.get(id(prompt)) or _Demand(prompt, outputs, self._gpus.others)
            for _, _, prompt, _, outputs, *_ in (*running, *waiting)
        }
        return list(demands.values())


class FreeRequest:
    """Has the agent's idle models leave ComfyUI's default GPU, and the RAM that serves it."""

    def __init__(self, device: Any) -> None:
        self.has_succeeded = False
        self._device = device
        self._is_cancelled = threading.Event()

    def start(self) -> threading.Thread:
        """Makes one attempt on a new thread, which it returns."""
        thread = threading.Thread(target=self._run, name="distorch-handover", daemon=True)
        thread.start()
        return thread

    def cancel(self) -> None:
        """Prevents further requests, which would unload the models of a later prompt."""
        self._is_cancelled.set()

    def _run(self) -> None:
        try:
            occupied = free_agents_models(self._read_own_gpus, None, self._is_cancelled)
        except ClusterError as error:
            log.warning(NOT_FREED, error)
            return
        self.has_succeeded = True
        if occupied and not self._is_cancelled.is_set():
            log.warning(STILL_OCCUPIED, ", ".join(occupied))

    def _read_own_gpus(self) -> list[GPU]:
        """Returns ComfyUI's device for each agent of this PC that lists it. A CPU and a Mac's GPU have no number."""
        answer = gpus.read_nodes({})
        own = []
        for node in filter(endpoint_state.machine.is_local, answer["nodes"]):
            devices = node.get("devices") or []
            unnumbered = next((each for each in devices if each["name"] == self._device.type), None)
            if device := sharing.same_gpu(self._device, devices) or unnumbered:
                gpu = GPU(
                    name=f"{node['name']}/{device['name']}",
                    identity=gpus.identify_pc(node),
                    device=device["name"],
                    memory_bytes=int(device.get("memory") or 0),
                    free_bytes=int(device.get("free") or 0),
                )
                own.append(gpu)
        return own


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
    names = [gpu.name for gpu in read_gpus() if gpu.is_claimed and gpu.absence]
    if not names:
        return
    while may_have_job(names) and not is_over.wait(RETRY_SECONDS):
        pass
    if occupied := free_agents_models(read_gpus, names, is_over):
        log.warning(STILL_OCCUPIED, ", ".join(occupied))


def free_agents_models(
    read_gpus: Callable[[], Sequence[GPU]], names: Collection[str] | None, is_over: threading.Event
) -> list[str]:
    """Has the agent's models leave some GPUs and their RAM. Returns the GPUs that still hold one.

    names is None for all that read_gpus returns. The request is repeated, because the coordinator skips a model until
    its run has ended. It raises ClusterError.
    """
    attempt = 0
    while True:
        chosen = [gpu for gpu in read_gpus() if names is None or gpu.name in names]
        occupied = [gpu for gpu in chosen if gpu.holds_agents_model]
        if not occupied and attempt == 0 and not is_over.is_set():
            _unload_evicted(chosen)
        if not occupied or attempt == MAX_FREE_REQUESTS or is_over.wait(RETRY_SECONDS if attempt else 0):
            return _list_devices(occupied)
        endpoint_state.cluster.client().send("POST", "/v1/free", _make_free_body(chosen), FREE_SECONDS)
        attempt += 1


def _unload_evicted(chosen: Sequence[GPU]) -> None:
    """Unloads the evicted models of some GPUs. Their weights are in RAM, or in GPU memory that is listed as free."""
    if not chosen:
        return
    try:
        endpoint_state.cluster.client().send("POST", "/v1/free", _make_free_body(chosen), FREE_SECONDS)
    except ClusterError as error:  # The agent returns that RAM by itself when it runs short.
        log.debug("distorch: the evicted models of %s stay: %s", ", ".join(_list_devices(chosen)), error)


def _make_free_body(chosen: Sequence[GPU]) -> dict[str, Any]:
    return {"devices": _list_devices(chosen), "free_memory": True}


def _list_devices(chosen: Sequence[GPU]) -> list[str]:
    return [f"{gpu.node}/{gpu.device}" for gpu in chosen]
