# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""Runs jobs in a child process with ComfyUI's executor, and reports their progress to the parent."""

from __future__ import annotations

import contextlib
import logging
import os
import queue
import shutil
import threading
from collections.abc import Callable
from typing import IO, Any

import comfy.model_management
import comfy.utils
import execution
import folder_paths
import nodes

from .. import runtime, sharing
from ..checking import repeat
from ..forwards import replicas
from ..host import running_prompt
from ..prompts import graph, plan
from . import cache_keys, channel, machines, memory, payload, stand_ins
from .channel import Message
from .pipe_client import Naming, PipeClient

MAX_ERROR_CHARACTERS = 300
OUTPUT_FOLDER = "output"  # in the scratch folder


class Worker:
    def __init__(self, pipe: IO[bytes], certificate: str, take_denial: Callable[[], str]) -> None:
        """take_denial returns and forgets the latest action that the confinement denied to the calling thread."""
        self._pipe, self._pipe_lock, self._take_denial = pipe, threading.Lock(), take_denial
        self._job: Message = {"id": 0}
        self._inputs: dict[str, list[Any]] = {}  # the parent's outputs for the job, by the digest of their content
        self._node = ""  # the running one
        self._failure: tuple[str, str] | None = None  # a node, and the rest of a sentence about it
        self._cancelled = 0  # the id of the latest job that the parent has cancelled
        self._has_listed_parts = False  # in this job
        self._client = runtime.cluster.fixed_client = PipeClient(certificate, self.report)
        self._server = running_prompt.find_server()
        self._server.send_sync = self._on_event
        # The classic cache keeps only the outputs of the latest job.
        limits = {"lru": 0, "ram": 0, "ram_inactive": 0}
        self._executor = execution.PromptExecutor(self._server, execution.CacheType.CLASSIC, limits)
        nodes.NODE_CLASS_MAPPINGS[plan.INPUT_NODE] = stand_ins.make_input_node(lambda digest: self._inputs[digest])
        nodes.NODE_CLASS_MAPPINGS[plan.ABSENT_ENCODER_NODE] = stand_ins.AbsentEncoderLoader
        nodes.NODE_CLASS_MAPPINGS[repeat.NODE] = repeat.make_node(self.report)
        runtime.forward_cache.handler = naming = Naming()
        sharing.Sharing.is_enabled = False
        self._shorten_final_nodes(naming)
        cache_keys.show_original_prompts()
        self._redirect_saving()
        comfy.utils.set_progress_bar_enabled(False)
        comfy.utils.set_progress_bar_global_hook(self._on_progress)
        logging.disable(logging.WARNING)  # the parent reads only the last line, if this process ends

    def _shorten_final_nodes(self, naming: Naming) -> None:
        original = execution.get_output_data

        async def get_output_data(prompt_id: str, unique_id: str, obj: Any, input_data_all: Any, *args: Any, **kwargs: Any) -> Any:
            name = self._job["final"].get(unique_id)
            with naming.running_final_node(name, input_data_all) if name else contextlib.nullcontext():
                return await original(prompt_id, unique_id, obj, input_data_all, *args, **kwargs)
            return [], {}, False, False

        execution.get_output_data = get_output_data

    def _redirect_saving(self) -> None:
        """Has ComfyUI's own output nodes save into the scratch folder, because a sampler may need what they pass on."""
        original = folder_paths.get_save_image_path

        def get_save_image_path(filename_prefix: str, output_dir: str, *args: Any, **kwargs: Any) -> Any:
            if self._node in self._job.get("saving", ()):
                output_dir = os.path.join(folder_paths.get_temp_directory(), OUTPUT_FOLDER)
            return original(filename_prefix, output_dir, *args, **kwargs)

        folder_paths.get_save_image_path = get_save_image_path

    def serve(self, inbox: queue.SimpleQueue[tuple[Message, bytes]], imports: Message) -> None:
        """Runs one job after another until the process ends."""
        jobs: queue.SimpleQueue[tuple[Message, dict[str, bytes]]] = queue.SimpleQueue()
        threading.Thread(target=self._read, args=(inbox, jobs), daemon=True).start()
        self.report({"type": "ready", "ram_bytes": memory.measure_own_ram(), **imports})
        while True:
            job, inputs = jobs.get()
            if job["epoch"] != self._job.get("epoch"):
                self._executor.reset()
            self._job, self._node, self._failure, self._has_listed_parts = job, "", None, False
            self._run(job, inputs)
            self.report({"type": "end", **self._describe_end()})
            self._clean_up()

    def report(self, message: Message, data: bytes = b"") -> None:
        with self._pipe_lock:
            channel.send(self._pipe, {**message, "id": self._job["id"]}, data)

    def _read(self, inbox: queue.SimpleQueue[tuple[Message, bytes]], jobs: queue.SimpleQueue[Any]) -> None:
        inputs: dict[str, bytes] = {}
        while True:
            message, data = inbox.get()
            if message["type"] == "reply":
                self._client.receive(message, data)
            elif message["type"] == "cancel":
                self._cancelled = message["id"]
                self._interrupt_if_ended()
            elif message["type"] == "input":
                inputs[message["digest"]] = data
            else:
                jobs.put((message, inputs))
                inputs = {}

    def _interrupt_if_ended(self) -> None:
        if self._cancelled == self._job["id"] or self._failure:
            nodes.interrupt_processing()

    def _run(self, job: Message, inputs: dict[str, bytes]) -> None:
        prompt, name = graph.Rewritten(job["prompt"], job["original"], {}, {}), f"ahead-{job['id']}"
        known = {digest: outputs for digest, outputs in self._inputs.items() if digest in job["inputs"]}
        self._inputs = {**known, **{digest: payload.decode(data) for digest, data in inputs.items()}}
        if missing := [node for node, value in prompt.items() if value["class_type"] not in nodes.NODE_CLASS_MAPPINGS]:
            self._failure = missing[0], "does not exist in the process that samples ahead"
            return
        memory.limit_own_gpu_memory(job["gpu_bytes"])
        replicas.bind(job["machine"], strict=True, parts=True)
        self._server.prompt_queue.currently_running = {0: (0, name, job["original"])}  # for the run's label on the dashboard
        self._executor.execute(prompt, name, {**job["extra_data"], "client_id": "child", "preview_method": "none"}, job["targets"])
        self._check_denial()
        for event, details in self._executor.status_messages:
            if event in ("execution_error", "execution_interrupted") and not self._failure:
                self._failure = details["node_id"], f"failed: {details.get('exception_message', 'interrupted')}"

    def _check_denial(self) -> None:
        """Ends the job even if the node has caught the error, because it would have done something else in ComfyUI."""
        if (denial := self._take_denial()) and self._node and not self._failure:
            self._failure = self._node, f"{denial}, which only ComfyUI may do"

    def _describe_end(self) -> Message:
        if self._failure is None:
            return {"error": ""}
        (node, text), cache = self._failure, self._executor.caches.outputs
        error = " ".join(f"{graph.describe_node(self._job['original'], node)} {text}".split())[:MAX_ERROR_CHARACTERS]
        finished = [other for other in self._job["prompt"] if self._node and other != node and cache.get_local(other) is not None]
        return {"error": error, "finished": finished, "failed_node": node}

    def _clean_up(self) -> None:
        """Drops the samplers' outputs. If a later job found them in the cache, it would make no forwards."""
        cache = self._executor.caches.outputs
        for node in (*self._job["sampled"], *(self._failure or ())[:1]) if self._node else ():
            cache.set_local(node, None)
        shutil.rmtree(os.path.join(folder_paths.get_temp_directory(), OUTPUT_FOLDER), ignore_errors=True)
        comfy.model_management.soft_empty_cache()

    def _on_event(self, event: str, data: Any, sid: Any = None) -> None:
        if event == "executing" and isinstance(data, dict) and data.get("node"):
            self._check_denial()
            self._node = str(data.get("display_node")) if data["node"] not in self._job["prompt"] else data["node"]
            if self._node != data["node"] and self._node in self._job["unexpandable"]:
                self._failure = self._failure or (self._node, "expands into further nodes, which cannot return to ComfyUI's models")
            self.report({"type": "executing"})
        self._interrupt_if_ended()  # the executor clears the interrupt when it starts

    def _on_progress(self, value: float, total: float, preview: Any, node_id: str | None = None, **_: Any) -> None:
        comfy.model_management.throw_exception_if_processing_interrupted()
        if not self._has_listed_parts and self._job["machine"]:  # the binding applies only to the replicas that this process knows
            self._has_listed_parts = True
            for target in machines.find_parts(self._job["prompt"], self._executor.caches.outputs):
                threading.Thread(target=replicas.list_replicas, args=(target,), kwargs={"refresh": True}, daemon=True).start()
        self.report({"type": "progress", "node": self._node, "value": value, "total": total})
