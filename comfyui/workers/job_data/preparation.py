# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""Prepares jobs. That asks the cluster and encodes tensors, so it has a thread of its own."""

from __future__ import annotations

import dataclasses
import functools
import threading
from collections.abc import Callable, Sequence

import folder_paths

from ...node_outputs.outputs import replaced_code, torch_settings
from ...prompts import graph
from ...prompts.sockets import WEIGHT_TYPES
from ...scheduler import events
from ...scheduler.actions import PrepareJob
from ...scheduler.gpus import GPU
from ...scheduler.timing.pace import Change
from ...scheduler.workers.job import Job, Purpose
from ..checks import Checks
from ..hardware import claims, memory
from ..planning import files
from ..processes import job_errors, repeats
from ..protocol import payload
from ..protocol.messages import JobRequest
from . import readiness_job, requests
from .answers import Answers, RecentParts
from .node_results import NodeResults
from .row_exchange import RowExchange
from .sole_copies import SoleCopies


@dataclasses.dataclass
class JobData:
    """The parts of a job that the core does not know."""

    job: Job
    answers: Answers = dataclasses.field(default_factory=Answers)
    results: NodeResults | None = None  # It is set if the job sends the results of nodes.
    rows: RowExchange = dataclasses.field(default_factory=RowExchange)  # Only a job that shares steps uses it.
    request: JobRequest | None = None  # It is set from the job's preparation until it is sent.
    payloads: requests.Payloads = dataclasses.field(default_factory=dict)
    child: int = 0  # The core's id of the child to which it was sent.
    skipped_loaders: frozenset[str] = frozenset()  # See SoleCopies.choose.
    is_void: bool = False  # Its GPU has failed the built-in check, so its results are ignored.
    has_other_version: bool = False  # The guest of a check has other sources of ComfyUI.
    is_lent: bool = False  # See Effects.accompany_readiness.

    @property
    def adoptable(self) -> frozenset[str]:
        """The nodes whose results the job may send."""
        return self.job.own_plan.adoptable | self.skipped_loaders

    @functools.cached_property
    def repeat(self) -> repeats.Repeat:
        """The results of a check that has ended."""
        assert self.results is not None
        return repeats.read_repeat(self.job, self.results)


class Preparer:
    """One thread calls prepare."""

    def __init__(self, checks: Checks, read_gpus: Callable[[], Sequence[GPU]]) -> None:
        self.sole_copies = SoleCopies()
        self.torch_settings = torch_settings.BetweenNodes()
        self._checks = checks
        self._read_gpus = read_gpus
        self._epoch = 0
        self._parts = RecentParts()
        self._payloads = payload.Cache()

    def forget_payloads(self) -> None:
        """Frees the outputs that the latest job was sent."""
        self._payloads = payload.Cache()

    def prepare(self, action: PrepareJob, data: JobData) -> events.Event:
        """Fills in a job's data, and returns the outcome."""
        job = action.job
        if action.epoch != self._epoch:  # Both caches may hold outdated or wrong data.
            self._epoch = action.epoch
            self._parts = RecentParts()
            self.forget_payloads()
        try:
            if obstacle := self._find_direct_obstacle(job):
                return events.JobNotPrepared(job.id, obstacle, is_refused=True)
            if job.is_built_in:
                request = self._prepare_built_in(job, data)
            elif job.purpose is Purpose.PRELOAD:
                request = requests.make_bare_request(job, job.cut.prompt, job.cut.targets)
                request["epoch"] = str(action.epoch)
            else:
                request = self._prepare_workflow(action, data)
            request["torch_settings"] = self.torch_settings.read()
            request["replaced_code"] = replaced_code.list_digests(replaced_code.ReplacedCode().describe())
            data.request = request
            return events.JobPrepared(job.id)
        except Exception as error:  # A check reads the code of other packs, and the job's child must not stay reserved.
            failure = job_errors.describe_refusal(error, job.item.prompt)
            return events.JobNotPrepared(job.id, str(error) or type(error).__name__, failure)

    def _find_direct_obstacle(self, job: Job) -> str:
        """Has the agent leave a job's GPU. Returns a clause on why that job cannot run, or ""."""
        if job.is_built_in or job.is_guest:  # The coordinator frees a guest's GPU.
            return ""
        if claims.free_agents_models(self._read_gpus, [job.gpu], threading.Event()):
            return "a model of the cluster stays on that GPU"
        if job.pace.change is not Change.FILES:
            return ""
        plan = job.own_plan
        file_bytes = files.measure_models(*plan.users_loaders.values())
        is_compiled = any("TorchCompile" in node["class_type"] for node in job.cut.prompt.values())
        # A pack's own type of model has no dynamic VRAM either.
        loaders = plan.users_loaders.items()
        own_types = {node: value for node, value in loaders if WEIGHT_TYPES.isdisjoint(plan.classes[node].outputs)}
        shortage = _find_ram_shortage(plan.users_loaders, is_compiled) or _find_ram_shortage(own_types, is_static=True)
        return shortage or memory.find_commit_shortage(
            file_bytes, lambda: sum(gpu.memory_bytes for gpu in self._read_gpus() if gpu.name == job.gpu)
        )

    def _prepare_built_in(self, job: Job, data: JobData) -> JobRequest:
        request = requests.make_bare_request(job, readiness_job.DIRECT_PROMPT, [readiness_job.TARGET])
        request["epoch"] = f"readiness {job.id}"  # The child's cache would otherwise answer without the GPU.
        request["sampled"] = [readiness_job.KERNELS, readiness_job.TARGET]
        request["adoptable"] = [readiness_job.KERNELS]  # The smoke test has ComfyUI adopt the result.
        request["returned"] = {readiness_job.KERNELS: [0]}
        data.answers = Answers(folder_paths.get_temp_directory(), spare_ram_bytes=memory.measure_result_ram())
        data.results = NodeResults(data.answers)
        return request

    def _prepare_workflow(self, action: PrepareJob, data: JobData) -> JobRequest:
        job = action.job
        request, data.payloads = requests.make_request(job, action.sent, self._payloads)
        data.skipped_loaders = self.sole_copies.choose(job)
        data.answers = Answers(folder_paths.get_temp_directory(), self._parts, job.gpu, memory.measure_result_ram())
        if job.purpose.has_results:
            request["adoptable"] = sorted(data.adoptable)
            request["skipped_loaders"] = sorted(data.skipped_loaders)
            data.results = NodeResults(data.answers)
        if job.tries_steps and not job.is_guest:  # A guest's prompt is complete only when its data has been computed.
            request["prompt"], replaced, own_data = repeats.give_own_inputs(job, request["prompt"])
            request["targets"] = sorted({*request["targets"], *(replaced if job.is_proof else ())})
            data.payloads = {**data.payloads, **own_data}
        request["epoch"] = str(action.epoch)
        request["checked_code"] = self._checks.find_checked_code(job.gpu)
        return request


def _find_ram_shortage(loaders: graph.Prompt, is_static: bool) -> str:
    """Returns a clause that names the largest loader if the RAM cannot hold the models twice, and otherwise ""."""
    if not (shortage := memory.find_model_ram_shortage(files.measure_models(*loaders.values()), is_static)):
        return ""
    largest = max(loaders, key=lambda node: files.measure_models(loaders[node]))
    return f"{graph.describe_node(loaders, largest)} must stay in ComfyUI: {shortage}"
