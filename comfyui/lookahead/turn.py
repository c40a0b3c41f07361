# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""What ComfyUI's execution thread does for one prompt: it takes the results of a job, and prepares later jobs."""

from __future__ import annotations

import logging
from typing import Any

import comfy.model_management
import comfy.utils
import execution
from comfy_execution import progress
from PIL import Image

from .. import nodes, outcome, replicas
from . import graph, payload, randomness
from .channel import Message
from .dispatcher import Dispatcher, Queued, Running
from .local import Evaluator, Held, Unavailable
from .pool import Job
from .stamps import Stamps, Unrepeatable

log = logging.getLogger("distorch")

INTERRUPT_SECONDS = 0.02  # between two checks for an interrupt while ComfyUI waits for a job


class Turn(progress.ProgressHandler):
    """Follows the running prompt through ComfyUI's progress registry."""

    def __init__(self, dispatcher: Dispatcher, running: Running, executor: Any) -> None:
        super().__init__("distorch-lookahead")
        self._dispatcher, self._running, self._item, self._plan = dispatcher, running, running.item, running.item.plan
        self._server, self._cache = executor.server, executor.caches.outputs
        self._is_following = False  # false while progress comes from a job or from a queued prompt's nodes
        self._shown: str | None = None  # the job's node that the page shows as running
        self._texts: dict[str, str] = {}  # the latest that the job showed below each node

    def begin(self) -> None:
        """Puts the outputs that were computed ahead into ComfyUI's cache, before it decides which nodes to run."""
        progress.add_progress_handler(self)
        try:
            if job := self._dispatcher.find_job(self._running):
                self._take(job)
            for node in self._plan.inputs:
                held = self._dispatcher.held.get(self._plan.digests[node])
                if held and held.is_ahead and held.stamps == self._stamp(self._item, [node]):
                    self._store(node, held.outputs)
        except comfy.model_management.InterruptProcessingException:
            comfy.model_management.interrupt_current_processing()  # for the first node, which reports it
        except Unrepeatable as e:
            log.info("distorch: this prompt is computed again: %s", e)
        finally:
            self._is_following = True

    def start_handler(self, node_id: str, state: Any, prompt_id: str) -> None:
        if not self._is_following or node_id not in self._plan.loaders:
            return
        self._is_following = False
        try:
            self._dispatcher.begin_sampling()
            self._prepare_inputs(node_id)
        except Exception:  # ComfyUI would report it as an error of the running sampler
            log.exception("distorch: cannot prepare the queued prompts; ComfyUI computes them itself")
        finally:
            self._is_following = True

    def update_handler(self, node_id: str, value: float, max_value: float, *args: Any, **kwargs: Any) -> None:
        if self._is_following and node_id in self._plan.loaders:
            self._dispatcher.record_step(self._running, node_id, value, max_value, replicas.last_sampling_targets())

    def _stamp(self, item: Queued, roots: Any) -> Stamps:
        return self._dispatcher.stamper.stamp(item.prompt, item.plan, roots)

    def _cached(self, node: str) -> list[Any] | None:
        entry = self._cache.get_local(node)
        return None if entry is None else entry.outputs

    def _store(self, node: str, outputs: list[Any]) -> None:
        if self._cached(node) is None:
            self._cache.set_local(node, execution.CacheEntry(ui=None, outputs=outputs))

    def _take(self, job: Job) -> None:
        is_used = False
        try:
            if any(self._cached(node) is not None for node in self._plan.loaders):
                return
            if job.stamps == self._stamp(self._item, self._plan.results):
                self._follow(job)
            if job.stamps != self._stamp(self._item, self._plan.results):  # the job may have read it during the wait
                log.info("distorch: a file of this prompt was replaced after it was sampled ahead; it is sampled again")
                return
            with self._dispatcher.lock:
                results, random_state, code = dict(job.results), job.random_state, job.code
            if results and not self._dispatcher.check_code(code, self._plan):
                return
            for node, data in results.items():
                self._store(node, payload.decode(data))
                is_used = True
            if is_used and random_state:
                randomness.restore_state(random_state)
            if is_used:
                self._name_machine(job)
        finally:
            self._dispatcher.release(self._running, job, is_used)

    def _name_machine(self, job: Job) -> None:
        line = f"this prompt was sampled ahead on {job.machine}"
        if job.other_class:
            line += f" (numerics class {job.other_class}); to repeat it, set run_on to {job.machine} in the loader"
        log.info("distorch: %s", line)
        for node in self._plan.loaders:
            self._server.send_progress_text("\n".join([line, self._texts.get(node, "")]).strip(), node)

    def _follow(self, job: Job) -> None:
        """Shows a job's events, and waits for its end as long as that is sooner than computing the prompt here."""
        lock, is_waiting = self._dispatcher.lock, True
        while is_waiting:
            comfy.model_management.throw_exception_if_processing_interrupted()
            with lock:
                if not job.events and self._dispatcher.is_worth_waiting(job):
                    lock.wait(INTERRUPT_SECONDS)
                is_waiting = self._dispatcher.is_worth_waiting(job)
                events, preview, job.events = job.events, job.preview, []
                if not is_waiting and not job.results:
                    break
            for event in events:
                self._show(event, preview[1] if preview and preview[0] is event else None)
        self._show_node(None)

    def _show(self, event: Message, pixels: bytes | None) -> None:
        kind = event["type"]
        if kind == "executing" and event["node"] not in self._plan.inputs and self._cached(event["node"]) is None:
            self._show_node(event["node"])
        elif kind == "progress" and comfy.utils.PROGRESS_BAR_HOOK is not None:
            preview = _make_preview(event["preview"], pixels) if pixels else None
            comfy.utils.PROGRESS_BAR_HOOK(event["value"], event["total"], preview, node_id=event["node"])
        elif kind == "text":
            self._texts[event["node"]] = event["text"]
            self._server.send_progress_text(event["text"], event["node"])
        elif kind == "log":
            log.log(event["level"], "%s", event["text"])
        elif kind == "image":
            nodes.CLUSTER.last_image = outcome.Image(**event["image"])

    def _show_node(self, node: str | None) -> None:
        """Sends the events with which ComfyUI ends one node and starts another."""
        registry = progress.get_progress_state()
        if self._shown is not None:
            registry.finish_progress(self._shown)
        self._shown = node
        if node is not None:
            registry.start_progress(node)
            if self._server.client_id is not None:
                self._server.last_node_id = node
                event = {"node": node, "display_node": node, "prompt_id": self._item.id}
                self._server.send_sync("executing", event, self._server.client_id)

    def _prepare_inputs(self, sampler: str) -> None:
        """Keeps the local outputs that a queued prompt may share, and computes those that the next jobs lack."""
        try:
            for node in self._plan.inputs:
                if (outputs := self._cached(node)) is not None:
                    self._hold(self._item, node, Held(outputs, self._stamp(self._item, [node]), is_ahead=False))
        except Unrepeatable:
            return  # it is reported for the first queued prompt that has the node
        for item in self._dispatcher.find_missing_inputs(self._running):
            try:
                self._compute_inputs(item, sampler)
            except Unrepeatable as e:
                self._dispatcher.refuse(item, str(e))
            except Exception as e:  # ComfyUI reports the error at the prompt's turn
                log.debug("distorch: cannot compute the inputs of a queued prompt", exc_info=not isinstance(e, Unavailable))
                self._dispatcher.refuse(item, "")

    def _compute_inputs(self, item: Queued, sampler: str) -> None:
        own = {digest: node for node, digest in self._plan.digests.items()}
        stamps = self._stamp(item, item.plan.inputs)
        known = {}
        for node in graph.ancestors(item.prompt, item.plan.inputs):
            twin = own.get(item.plan.digests[node])
            if twin is not None and (outputs := self._cached(twin)) is not None:
                if self._stamp(self._item, [twin]).items() <= stamps.items():
                    known[node] = outputs
        evaluator = Evaluator(item.prompt, known, self._item.id, sampler)
        for node in item.plan.inputs:
            if item.plan.digests[node] not in self._dispatcher.held:
                digests = (item.plan.digests[n] for n in graph.ancestors(item.prompt, [node]))
                self._hold(item, node, Held(evaluator.evaluate(node), {d: stamps[d] for d in digests}, is_ahead=True))

    def _hold(self, item: Queued, node: str, held: Held) -> None:
        with self._dispatcher.lock:
            self._dispatcher.held[item.plan.digests[node]] = held
        self._dispatcher.wake()


def _make_preview(described: Message, pixels: bytes) -> tuple[str, Any, int | None]:
    return described["format"], Image.frombytes(described["mode"], tuple(described["size"]), pixels), described["max_size"]
