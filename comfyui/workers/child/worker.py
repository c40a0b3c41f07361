# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""Runs jobs in a child process with ComfyUI's executor, and reports their progress to the parent."""

from __future__ import annotations

import contextlib
import functools
import gc
import logging
import os
import queue
import shutil
import threading
from collections.abc import Callable, Mapping
from typing import TYPE_CHECKING, Any, cast

import comfy.model_management
import comfy.utils
import execution
import folder_paths
import nodes

from ...cluster import sharing
from ...comfy_internals import boundary
from ...comfy_internals.host import file_stamps, running_prompt, values
from ...node_outputs import user_prompt
from ...node_outputs.calls import interception
from ...node_outputs.must_stay import MustStay
from ...node_outputs.outputs import pack_files, replaced_code
from ...node_outputs.outputs.tracer import Tracer
from ...node_outputs.variables.watch import VariableWatch
from ...prompts import graph, plan
from ...scheduler.retries import failures
from ..hardware import memory
from ..job_data import readiness_job, weight_copies
from ..planning import files, sources
from ..processes import job_errors
from ..protocol import guest, messages, payload
from ..running import adapter
from . import guest_defaults, own_gpu, stand_ins
from .direct_calls import DirectCalls
from .guest_gate import Gate
from .guest_models import OwnModels
from .job_settings import JobSettings
from .kernel_check import KernelCheck
from .node_watch import NodeWatch
from .noise import NoiseSupply
from .output_recorder import OutputRecorder, Withheld
from .questions import Questions
from .result_parts import send_in_parts
from .start_ups import StartUps

if TYPE_CHECKING:
    from ..confinement import JobThread, Tuning
    from .sender import Sender

OUTPUT_FOLDER = "output"  # It is in the scratch folder.
GUEST_IDLE_SECONDS = 3900.0  # Its sender usually ends it sooner.
MAX_WAITING_JOBS = 2  # An honest sender has one, and perhaps an Unload.

Inbox = queue.SimpleQueue[tuple[Any, bytes]]  # It has a messages.ToChild, or a guest's message from its agent.


class Worker:
    def __init__(
        self,
        sender: Sender,
        setup: messages.Setup,
        take_denial: Callable[[], str],
        job_thread: JobThread | None,
        tuning: Tuning,
    ) -> None:
        """Only a guest has a job_thread.

        take_denial returns and forgets the latest action that the confinement denied to the calling thread.
        """
        self._job_thread = job_thread
        self._tuning = tuning
        self._pinned_limit = memory.PinnedLimit()
        self._copy_limit = weight_copies.CopyLimit()
        self._settings = JobSettings()
        self._kernel_check = KernelCheck(self.report, setup["owns_gpu"])
        self._sender = sender
        self._take_denial = take_denial
        self._job: messages.JobRequest  # the running one, or the last one
        self._job_id = 0
        self._epoch = ""
        self._inputs: dict[str, list[Any]] = {}  # the parent's outputs for the job, by the digest of their content
        self._node = ""  # the running one
        self._stepped_node = ""  # the latest one of this job that has reported a step
        self._failed_node = ""
        self._failure: messages.JobFailure | None = None
        self._cancelled = 0  # the id of the latest job that the parent has cancelled
        self._questions = Questions(self.report)
        allows_all_nodes = setup.get("allows_all_nodes") is True
        packs = list(setup["packs"].values())
        used_files = pack_files.UsedFiles(packs, allows_all_nodes) if job_thread else None
        self._gate: Gate | None = None
        if job_thread and used_files:
            own_models = OwnModels(used_files, cast("messages.GuestSetup", setup)["owners_models"])
            self._gate = Gate(self._send_control, job_thread, own_models if allows_all_nodes else None)
        known_classes = set(nodes.NODE_CLASS_MAPPINGS)
        self._server = running_prompt.find_server()
        self._server.send_sync = self._on_event
        self._start_ups = StartUps(self._server.app)
        self._executor = adapter.create_executor(self._server)
        nodes.NODE_CLASS_MAPPINGS[plan.INPUT_NODE] = stand_ins.make_input_node(lambda digest: self._inputs[digest])
        nodes.NODE_CLASS_MAPPINGS[plan.PRELOAD_NODE] = stand_ins.Preload
        nodes.NODE_CLASS_MAPPINGS[plan.PARTNER_NODE] = stand_ins.make_partner_node(lambda: self._recorder.serve_steps())
        nodes.NODE_CLASS_MAPPINGS.update(readiness_job.NODE_CLASSES)
        if setup["owns_gpu"]:
            own_gpu.install()
        if self._gate is not None:
            guest_defaults.install(self._gate.read_defaults)
        identify_files = self._gate.identify_files if self._gate else files.identify
        call_keys = interception.install()
        is_on_cpu = comfy.model_management.get_torch_device().type == "cpu"
        direct = DirectCalls(NoiseSupply(self._questions.draw, is_on_cpu, setup["comfyuis_kind"]), take_denial)
        self._own_classes = frozenset(nodes.NODE_CLASS_MAPPINGS) - known_classes
        defer = self._sender.defer if self._gate else None
        tracer = Tracer(identify_files, lambda: self._job["prompt"], call_keys, self._gate is not None)
        tracer.install()
        self._code = tracer.code
        is_supplied = self._gate.is_supplied if self._gate else None
        watch = NodeWatch(packs, [setup["scratch"], setup["kernel_cache"]], is_supplied, used_files)
        environment = None if self._gate else setup["environment"]
        flags = cast("messages.GuestSetup", setup)["senders_flags"] if self._gate else setup["flags"]
        variables = VariableWatch(packs, self._gate is not None, file_stamps.find_changed, environment, flags)
        self._recorder = OutputRecorder(
            tracer, watch, variables, direct, self.report, defer, self._questions.offer_memory, self._exchange_rows
        )
        self._active_recorder: OutputRecorder | None = None  # It is set if the job's nodes are observed.
        self._wrap_nodes()
        user_prompt.install()
        self._redirect_saving()
        comfy.utils.set_progress_bar_enabled(False)
        comfy.utils.set_progress_bar_global_hook(self._on_progress)
        logging.disable(logging.INFO)  # the parent keeps only the last lines

    def _wrap_nodes(self) -> None:
        """Records each node's result, and keeps a failure's cause."""
        original = execution.get_output_data

        async def get_output_data(
            prompt_id: str, unique_id: str, obj: Any, input_data_all: Any, *args: Any, **kwargs: Any
        ) -> Any:
            result: Any = ([], {}, False, False)  # A final node may end early.
            try:
                compute = functools.partial(original, prompt_id, unique_id, obj, input_data_all, *args, **kwargs)
                if self._active_recorder is None:
                    with self._recorder.unused.recording():
                        result = await compute()
                else:
                    with self._recorder.unused.recording(), contextlib.suppress(Withheld):
                        result = await self._active_recorder.run_node(unique_id, obj, input_data_all, compute)
                    if self._stepped_node != unique_id:  # A node without a progress bar counts as one step.
                        self._on_progress(1, 1, None)
            except MustStay as error:
                self._refuse(self._node, str(error))
                raise
            except Exception as error:
                self._check_denial()
                if not isinstance(error, comfy.model_management.InterruptProcessingException):
                    self._keep_failure(self._node, job_errors.describe_error(error, self._name_node(self._node)))
                raise
            self._report_usage(is_working=True)
            passed = self._active_recorder.list_left_out(unique_id) if self._active_recorder else [unique_id]
            self.report({"type": "active", "id": self._job_id, "passed": passed})
            return result

        execution.get_output_data = get_output_data

    def _name_node(self, node: str) -> str:
        original = self._job["original"]
        return graph.describe_node(original, node) if node in original else "a node"

    def _keep_failure(self, node: str, failure: messages.JobFailure) -> None:
        """Keeps only the first failure of a job, because later ones follow from it."""
        if self._failure is None:
            self._failed_node = node
            self._failure = failure

    def _refuse(self, node: str, reason: str, error: str = "") -> None:
        """Ends the job because of a node. reason completes a sentence that begins with that node."""
        summary = f"{self._name_node(node)} {reason}"
        self._keep_failure(
            node, {"stage": failures.NODE, "summary": summary, "error": error, "traceback": "", "is_private": True}
        )

    def _redirect_saving(self) -> None:
        """Has ComfyUI's own output nodes save into the scratch folder, because a sampler may need what they pass on."""
        original = folder_paths.get_save_image_path

        def get_save_image_path(filename_prefix: str, output_dir: str, *args: Any, **kwargs: Any) -> Any:
            if self._node and self._node in self._job["saving"]:
                output_dir = os.path.join(folder_paths.get_temp_directory(), OUTPUT_FOLDER)
            return original(filename_prefix, output_dir, *args, **kwargs)

        folder_paths.get_save_image_path = get_save_image_path

    def serve(self, inbox: Inbox, ready: messages.Ready) -> None:
        """Runs one job after another until the process ends."""
        jobs: queue.SimpleQueue[tuple[messages.JobRequest | messages.Unload, dict[str, bytes]]] = queue.SimpleQueue()
        threading.Thread(target=self._read, args=(inbox, jobs), daemon=True).start()
        if self._gate is None:
            self.report({**ready, "ram_bytes": memory.measure_own_ram()})
        else:
            own = sources.describe(self._gate.follows_rule, self._gate.allows_all_nodes)
            self.report(messages.GuestReady(type="ready", sources=own))
            self._sender.is_ready = True
        while True:
            timeout = GUEST_IDLE_SECONDS if self._gate else None  # Its error ends the process.
            job, inputs = self._kernel_check.take_next(jobs, self._call) or jobs.get(timeout=timeout)
            if job["type"] != "job":
                self._call(self._unload)
                self._report_usage(is_working=False)
                continue
            if (admitted := self._admit(job, inputs)) is not None:
                self._tuning.refresh()  # A guest's job thread cannot read those tables.
                self._call(functools.partial(self._serve_job, admitted, inputs))

    def _call(self, function: Callable[[], None]) -> None:
        """Runs a function on the thread that executes nodes, and waits for it."""
        if self._job_thread is None:
            function()
        else:
            self._job_thread.run(function)

    def _serve_job(self, job: messages.JobRequest, inputs: dict[str, bytes]) -> None:
        self._report_usage(is_working=True)
        is_observed = job["adoptable"] is not None and boundary.is_on(boundary.Feature.NODE_OUTPUTS)
        recorder = self._active_recorder = self._recorder if is_observed else None
        if recorder is None:  # The next observed job then runs all its nodes.
            self._recorder.forget()
        # A partner runs few of the nodes, but its models must be in the state that ComfyUI's have after all of them.
        job_nodes = job["original" if job["serves_rows"] else "prompt"]
        has_stale_models = recorder is not None and recorder.models.begin_job(job["original"], job_nodes)
        if job["epoch"] != self._epoch or has_stale_models or self._settings.is_cache_stale(job):
            self._unload()
        digests = replaced_code.list_digests(self._code.describe())
        self._recorder.unused.begin_job([] if digests == job["replaced_code"] else [*job["replaced_code"], *digests])
        self._kernel_check.begin_job(job["id"], job["checked_code"])
        self._pinned_limit.share(job["direct_children"])
        self._copy_limit.set_growth(job["copy_growth_bytes"])
        self._job = job
        self._job_id = job["id"]
        self._epoch = job["epoch"]
        self._node = ""
        self._stepped_node = ""
        self._failure = None
        self._run(job, inputs)
        if self._failure is not None and recorder is not None:
            recorder.fail_job()
        self._sender.end_job(self._describe_end())
        self._clean_up()
        self._report_usage(is_working=False)

    def _admit(self, job: Any, inputs: dict[str, bytes]) -> messages.JobRequest | None:
        """Returns None for another PC's job that this one has refused."""
        try:
            return job if self._gate is None else self._gate.admit(job, self._own_classes, inputs)
        except Exception as refusal:  # Another PC may send any values.
            failure = job_errors.describe_error(refusal, "")
            failure.update({"stage": failures.PREPARE, "summary": "that PC has refused the job", "error": str(refusal)})
            node = refusal.node if isinstance(refusal, guest.Refused) else ""
            self.report({"type": "end", "id": job["id"], "failure": failure, "finished": [], "failed_node": node})
            return None

    def _report_usage(self, is_working: bool) -> None:
        if self._gate is not None:
            self._gate.report_usage(is_working)

    def _exchange_rows(self, job_id: int, answer: Any) -> Any:
        self._report_usage(is_working=True)
        return payload.decode(self._questions.exchange_rows(job_id, payload.encode(answer, "the rows of a step")))

    def _send_control(self, message: Mapping[str, Any]) -> None:
        self._sender.send(message, is_control=True)

    def _unload(self) -> None:
        """Does what ComfyUI does for POST /free."""
        self._executor.reset()
        self._recorder.forget()
        comfy.model_management.free_memory(sharing.ALL, comfy.model_management.get_torch_device())
        gc.collect()
        comfy.model_management.soft_empty_cache()

    def report(self, message: messages.FromChild | messages.GuestReady, data: bytes = b"") -> None:
        self._sender.send(message, data)

    def _read(self, inbox: Inbox, jobs: queue.SimpleQueue[Any]) -> None:
        inputs: dict[str, bytes] = {}
        while True:
            message, data = inbox.get()
            if message["type"] == "reply":
                self._questions.receive(message, data)
            elif message["type"] == "control" and self._gate is not None:
                self._gate.receive_control(message["message"])
            elif message["type"] == "cancel":
                self._cancelled = message["id"]
                self._interrupt_if_ended()
            elif message["type"] == "watch":
                self._recorder.steps.watched_job = message["id"]
            elif message["type"] == "input":
                inputs[message["digest"]] = data
            elif message["type"] == "unload":
                if self._gate is None or jobs.qsize() < MAX_WAITING_JOBS:
                    jobs.put((message, {}))
            else:
                if self._gate is not None and jobs.qsize() > MAX_WAITING_JOBS:
                    os._exit(1)
                self.report({"type": "active", "id": message["id"], "passed": []})
                jobs.put((message, inputs))
                inputs = {}

    def _interrupt_if_ended(self) -> None:
        if self._cancelled == self._job_id or self._failure:
            nodes.interrupt_processing()

    def _run(self, job: messages.JobRequest, inputs: dict[str, bytes]) -> None:
        # The executor looks up a failed or interrupted node in the original, which lacks the nodes of a test or a load.
        added = {node: value for node, value in job["prompt"].items() if node not in job["original"]}
        prompt = graph.Rewritten(job["prompt"], {**job["original"], **added}, {}, {})
        name = f"ahead-{job['id']}"
        known = {digest: outputs for digest, outputs in self._inputs.items() if digest in job["inputs"]}
        self._inputs = {**known, **{digest: payload.decode(data) for digest, data in inputs.items()}}
        if missing := [node for node, value in prompt.items() if value["class_type"] not in nodes.NODE_CLASS_MAPPINGS]:
            self._refuse(missing[0], "does not exist in the child process")
            return
        self._start_ups.run((value["class_type"] for value in prompt.values()), lambda: self._cancelled == job["id"])
        self._take_denial()  # A start-up's side effects have happened in ComfyUI.
        # Node packs read the running prompt here.
        self._server.prompt_queue.currently_running = {0: (0, name, job["original"])}
        extra_data = {**job["extra_data"], "client_id": "child", "preview_method": "none"}
        call = adapter.Execution(self._executor, prompt.original, name, extra_data, job["targets"])
        with user_prompt.running(self._executor, prompt, before_planning=self._prepare_cache):
            reported = adapter.execute(call)
        self._check_denial()
        for event, details in reported:
            if event in ("execution_error", "execution_interrupted"):
                self._refuse(details["node_id"], "failed", details.get("exception_message", "interrupted"))
        if self._failure is None:
            self._return_outputs(job)

    def _prepare_cache(self) -> None:
        """Evicts the outputs that an earlier job has changed, and reports the nodes that stay cached."""
        cache = self._executor.caches.outputs
        if self._active_recorder is not None:
            cached = self._active_recorder.begin_job(self._job, cache)
        else:
            cached = [node for node in self._job["prompt"] if cache.get_local(node) is not None]
        if not cached:
            self._settings.apply(self._job)
        self.report({"type": "active", "id": self._job_id, "passed": cached})

    def _return_outputs(self, job: messages.JobRequest) -> None:
        for node, sockets in job["returned"].items():
            if (entry := self._executor.caches.outputs.get_local(node)) is not None:
                outputs: list[list[Any]] = [
                    listed if socket in sockets else [] for socket, listed in enumerate(entry.outputs)
                ]
                if values.is_data(outputs):
                    send_in_parts(self.report, job["id"], messages.name_outputs(node), outputs)

    def _check_denial(self) -> None:
        """Ends the job even if the node has caught the error, because it would have done something else in ComfyUI."""
        if (denial := self._take_denial()) and self._node:
            self._refuse(self._node, f"{denial}, which only ComfyUI may do")

    def _describe_end(self) -> messages.End:
        if self._failure is None:
            return {"type": "end", "id": self._job_id, "failure": None, "finished": [], "failed_node": ""}
        node = self._failed_node
        cache = self._executor.caches.outputs
        finished = [
            other
            for other in self._job["prompt"]
            if self._node and other != node and cache.get_local(other) is not None
        ]
        return {"type": "end", "id": self._job_id, "failure": self._failure, "finished": finished, "failed_node": node}

    def _clean_up(self) -> None:
        """Drops the samplers' outputs. If a later job found them in the cache, it would not sample."""
        cache = self._executor.caches.outputs
        failed_nodes = [self._failed_node] if self._failure else []
        for node in (*self._job["sampled"], *failed_nodes) if self._node else ():
            cache.set_local(node, None)
        for node in self._job["prompt"].keys() & failed_nodes:
            self._start_ups.forget(self._job["prompt"][node]["class_type"])
        shutil.rmtree(os.path.join(folder_paths.get_temp_directory(), OUTPUT_FOLDER), ignore_errors=True)
        comfy.model_management.soft_empty_cache()

    def _on_event(self, event: str, data: Any, sid: Any = None) -> None:
        if (recorder := self._active_recorder) is not None:
            recorder.watch.note_message(event, data)
        if self._job_id and event == "executing" and isinstance(data, dict) and data.get("node"):
            self._check_denial()
            self._node = str(data.get("display_node")) if data["node"] not in self._job["prompt"] else data["node"]
            if self._node != data["node"] and self._node in self._job["unexpandable"]:
                self._refuse(self._node, "expands into further nodes, which cannot return to ComfyUI's models")
            self.report({"type": "active", "id": self._job_id, "passed": []})
        self._interrupt_if_ended()  # the executor clears the interrupt when it starts

    def _on_progress(self, value: float, total: float, preview: Any, node_id: str | None = None, **_: Any) -> None:
        comfy.model_management.throw_exception_if_processing_interrupted()
        self._report_usage(is_working=True)
        self._stepped_node = self._node
        self.report({"type": "progress", "id": self._job_id, "node": self._node, "value": value, "total": total})
