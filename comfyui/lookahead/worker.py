# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""Runs jobs in a child process with ComfyUI's executor, and reports their progress and results to the parent."""

from __future__ import annotations

import asyncio
import dataclasses
import hashlib
import logging
import queue
import sys
import threading
from typing import IO, Any

import comfy.model_management
import comfy.utils
import execution
import nodes

from .. import nodes as our_nodes
from .. import replicas, sharing
from . import catalog, channel, fingerprints, graph, machines, payload, randomness
from .channel import Message
from .stamps import LoaderStates

MAX_OUTPUTS = 64  # of a node


class Input:
    """Returns the outputs that the parent computed for a node."""

    RETURN_TYPES, OUTPUT_IS_LIST, FUNCTION = ("*",) * MAX_OUTPUTS, (True,) * MAX_OUTPUTS, "get"
    outputs: dict[str, list[Any]] = {}  # of the current job, by the digest of their content

    @classmethod
    def INPUT_TYPES(cls) -> dict[str, Any]:
        return {"required": {"digest": ("STRING", {})}}

    def get(self, digest: str) -> tuple[Any, ...]:
        return tuple(self.outputs[digest])


class Failed(Exception):
    """A job cannot be run ahead. The text names the node."""


class LogRelay(logging.Handler):
    """Sends the pack's log lines to the parent, which logs them at the prompt's turn."""

    def __init__(self, worker: Worker) -> None:
        super().__init__(logging.INFO)
        self._worker = worker

    def emit(self, record: logging.LogRecord) -> None:
        self._worker.report({"type": "log", "level": record.levelno, "text": record.getMessage()})


class Worker:
    def __init__(self, pipe: IO[bytes]) -> None:
        self._pipe, self._pipe_lock = pipe, threading.Lock()
        self._job: Message = {"id": 0}
        self._unsent: list[str] = []  # results of the job
        self._cancelled = 0  # the id of the latest job that the parent has cancelled
        self._has_listed_parts = False  # in this job
        self._modules: set[str] = set()
        self._scanner = catalog.make_scanner()
        self._reported: fingerprints.Table = {}
        self._settled: tuple[str, int] | None = None  # _describe_work after the latest completed job
        self._has_other_packs = False  # at that time
        self._loader_states = LoaderStates()
        self._server = sys.modules["server"].PromptServer.instance
        self._server.send_sync, self._server.send_progress_text = self._on_event, self._on_text
        # The classic cache keeps only the outputs of the latest job.
        limits = {"lru": 0, "ram": 0, "ram_inactive": 0}
        self._executor = execution.PromptExecutor(self._server, execution.CacheType.CLASSIC, limits)
        nodes.NODE_CLASS_MAPPINGS[graph.INPUT_NODE] = Input
        sharing.Sharing.is_enabled = False
        comfy.utils.set_progress_bar_enabled(False)
        comfy.utils.set_progress_bar_global_hook(self._on_progress)
        log = logging.getLogger("distorch")
        log.setLevel(logging.INFO)
        log.addHandler(LogRelay(self))

    def serve(self, inbox: queue.SimpleQueue[tuple[Message, bytes]]) -> None:
        """Runs one job after another until the process ends."""
        jobs: queue.SimpleQueue[tuple[Message, dict[str, bytes]]] = queue.SimpleQueue()
        threading.Thread(target=self._read, args=(inbox, jobs), daemon=True).start()
        self._report_code()
        self.report({"type": "ready"})
        while True:
            job, inputs = jobs.get()
            if job["epoch"] != self._job.get("epoch"):
                self._executor.reset()
            self._job, self._unsent, self._has_listed_parts = job, list(job["results"]), False
            try:
                self._run(job, inputs)
                self.report({"type": "end", "error": ""})
            except Failed as e:
                self.report({"type": "end", "error": " ".join(str(e).split())[:300]})

    def report(self, message: Message, data: bytes = b"") -> None:
        with self._pipe_lock:
            channel.send(self._pipe, {**message, "id": self._job["id"]}, data)

    def _report_code(self) -> None:
        """Sends the fingerprints that have changed. A node may have imported a module, or patched a function."""
        if self._settled == self._describe_work() and not self._has_other_packs:
            return
        table = self._scanner.scan()
        if changes := fingerprints.find_changes(table, self._reported):
            self.report({"type": "code", "changes": changes})
        self._reported = table

    def _describe_work(self) -> tuple[str, int]:
        return self._job.get("kind", ""), len(sys.modules)

    def _settle_code(self) -> None:
        """Ends the scans for further jobs like the completed one, unless another pack could patch this process."""
        if self._job["results"] and self._settled != self._describe_work():
            self._settled, self._has_other_packs = self._describe_work(), bool(catalog.list_other_packs())

    def _read(self, inbox: queue.SimpleQueue[tuple[Message, bytes]], jobs: queue.SimpleQueue[Any]) -> None:
        inputs: dict[str, bytes] = {}
        while True:
            message, data = inbox.get()
            if message["type"] == "cancel":
                self._cancelled = message["id"]
                self._interrupt_if_cancelled()
            elif message["type"] == "input":
                inputs[message["node"]] = data
            else:
                jobs.put((message, inputs))
                inputs = {}

    def _interrupt_if_cancelled(self) -> None:
        if self._cancelled == self._job["id"]:
            nodes.interrupt_processing()

    def _run(self, job: Message, inputs: dict[str, bytes]) -> None:
        prompt, name = job["prompt"], f"ahead-{job['id']}"
        Input.outputs = {}
        for node, data in inputs.items():
            digest = prompt[node]["inputs"]["digest"] = hashlib.sha256(data).hexdigest()
            Input.outputs[digest] = payload.decode(data)
        asyncio.run(self._prepare(job))
        self._loader_states.restore(prompt, job["stamps"])
        replicas.bind(job["machine"], strict=True, parts=True)
        our_nodes.CLUSTER.last_image = None
        self._server.prompt_queue.currently_running = {0: (0, name, prompt)}  # for the run's label on the dashboard
        self._executor.execute(prompt, name, {"client_id": "child", "preview_method": job["previews"]}, job["targets"])
        for event, details in self._executor.status_messages:
            if event in ("execution_error", "execution_interrupted"):
                reason = details.get("exception_message", "interrupted")
                raise Failed(f"{graph.describe_node(prompt, details['node_id'])} failed: {reason}")
        self._send_results()
        self._settle_code()

    async def _prepare(self, job: Message) -> None:
        """Imports the job's nodes and validates its prompt.

        Validation finds a choice that another pack added to a menu. KSampler would silently use another sampler.
        """
        prompt = job["prompt"]
        for path in job["modules"]:
            if path not in self._modules:
                self._modules.add(path)
                await nodes.load_custom_node(path, set(nodes.NODE_CLASS_MAPPINGS))
        for node, value in prompt.items():
            if value["class_type"] not in nodes.NODE_CLASS_MAPPINGS:
                raise Failed(f"{graph.describe_node(prompt, node)} cannot be imported outside ComfyUI's server")
        validated: dict[str, Any] = {}
        for node in prompt:  # each follows its ancestors
            is_valid, errors, _ = await execution.validate_inputs("", prompt, node, validated)
            if not is_valid:
                details = "; ".join(f"{error['message']}: {error['details']}" for error in errors)
                raise Failed(f"{graph.describe_node(prompt, node)} is not valid without other packs: {details}")

    def _send_results(self) -> None:
        """Sends each result as soon as it exists, so that the parent can use a latent whose decoding is late."""
        for node in list(self._unsent):
            entry = self._executor.caches.outputs.get_local(node)
            if entry is None:
                continue
            self._report_code()
            self._unsent.remove(node)
            if image := our_nodes.CLUSTER.last_image:
                self.report({"type": "image", "image": dataclasses.asdict(image)})
            message = {"type": "result", "node": node, "random_state": randomness.read_state()}
            try:
                self.report(message, payload.encode(entry.outputs, "its output"))
            except (TypeError, payload.TooLarge) as e:
                self.report({"type": "refusal", "text": f"{graph.describe_node(self._job['prompt'], node)}: {e}"})

    def _on_event(self, event: str, data: Any, sid: Any = None) -> None:
        self._interrupt_if_cancelled()  # the executor clears the interrupt when it starts
        if event == "executing":
            self._send_results()
            self.report({"type": "executing", "node": data["node"]})
        elif event == "executed" and data.get("output"):
            self._unsent.clear()  # the history would lack this output
            self.report({"type": "refusal", "text": f"{graph.describe_node(self._job['prompt'], data['node'])} shows an output", "is_fatal": True})

    def _on_text(self, text: str | bytes, node_id: str, sid: Any = None) -> None:
        self.report({"type": "text", "node": node_id, "text": text if isinstance(text, str) else text.decode()})

    def _on_progress(self, value: float, total: float, preview: Any, node_id: str | None = None) -> None:
        comfy.model_management.throw_exception_if_processing_interrupted()
        if not self._has_listed_parts:  # the binding applies only to the replicas that this process knows
            self._has_listed_parts = True
            for target in machines.find_parts(self._job["prompt"], self._executor.caches.outputs):
                threading.Thread(target=replicas.list_replicas, args=(target,), kwargs={"refresh": True}, daemon=True).start()
        message = {"type": "progress", "node": node_id or self._server.last_node_id, "value": value, "total": total}
        if preview is None:
            return self.report(message)
        file_format, image, max_size = preview
        message["preview"] = {"format": file_format, "mode": image.mode, "size": image.size, "max_size": max_size}
        self.report(message, image.tobytes())
