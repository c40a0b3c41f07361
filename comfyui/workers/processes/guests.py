# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""Runs jobs on other PCs.

Each has a thread that supplies its files and data, and then passes it to a guest.
"""

from __future__ import annotations

import concurrent.futures
import dataclasses
import functools
import hashlib
import logging
import threading
from collections.abc import Callable, Mapping
from typing import Any

from ...cluster.endpoint import faults
from ...cluster.endpoint import guest as guest_routes
from ...cluster.endpoint import state as endpoint_state
from ...errors import ClusterError
from ...prompts.graph import Prompt
from ...prompts.plan import WorkerKind
from ...scheduler import events
from ...scheduler.actions import SendJob
from ...scheduler.gpus import find_node
from ...scheduler.retries import failures
from ..checks import StoredProofs
from ..job_data.node_results import NodeResults
from ..job_data.preparation import JobData
from ..job_data.requests import Payloads
from ..planning import functions, offers, sources, version_keys
from ..protocol import guest, messages, payload
from ..protocol.messages import JobRequest
from . import guest_requests, guest_versions, repeats
from .children import Children
from .conversions import Conversions
from .guest_link import LOST, LOW_RAM, Link

log = logging.getLogger("distorch")

POLL_SECONDS = 0.05
COPY_POLL_SECONDS = 1.0
BUSY_POLL_SECONDS = 0.5
BUSY_SECONDS = 25.0  # The coordinator ends the run of a crashed or killed child only after 20 s.


class _Ended(Exception):
    def __init__(self, failure: failures.Failure | None = None, refuses_all_jobs: bool = False, node: str = "") -> None:
        """failure is None for a cancelled job."""
        self.failure = failure
        self.node = node  # This node has failed on this PC.
        self.refuses_all_jobs = refuses_all_jobs


@dataclasses.dataclass(eq=False)
class _Run:
    action: SendJob
    data: JobData
    request: JobRequest
    payloads: Payloads
    is_cancelled: threading.Event = dataclasses.field(default_factory=threading.Event)
    link: Link | None = None  # It is set when the guest has the job.
    differing: dict[str, list[functions.Executed]] = dataclasses.field(default_factory=dict)  # See guest_versions.py.
    refusal: messages.JobFailure | None = None  # It is set if the guest has run code that is not proven.


def open_stream(gpu: str, device: str, wait: Callable[[float], None]) -> guest_routes.Stream:
    """Starts a guest. The request is repeated while a run of the agent keeps a model on its GPU."""
    for _ in range(int(BUSY_SECONDS / BUSY_POLL_SECONDS)):
        try:
            return guest_routes.open_stream(endpoint_state.cluster.client(), find_node(gpu), device)
        except ClusterError as error:
            if error.details.get("reason") == "low_ram":
                raise _Ended(LOW_RAM, refuses_all_jobs=True) from None
            if error.code != "busy":
                raise
        wait(BUSY_POLL_SECONDS)
    return guest_routes.open_stream(endpoint_state.cluster.client(), find_node(gpu), device)


def _read_sources(link: Link) -> tuple[messages.Sources, messages.Sources]:
    """Returns this PC's sources, and those of a guest that is ready."""
    assert link.sources is not None
    return sources.describe(True, link.sources["allows_all_nodes"]), link.sources


class Guests:
    """Any thread may use it."""

    def __init__(self, post: Callable[[events.Event], object], children: Children, proofs: StoredProofs) -> None:
        self._post = post
        self._children = children
        self._conversions = Conversions()
        self._versions = guest_versions.GuestVersions(post, proofs)
        self._lock = threading.Lock()  # It guards the following fields, and is not held during I/O.
        self._links: dict[str, Link] = {}  # By GPU.
        self.unconfined: frozenset[str] = frozenset()  # The GPUs whose latest guest has failed its self-test of reads.
        self._runs: dict[int, _Run] = {}  # By the id of each job whose end has not been reported.

    def start(self, action: SendJob, data: JobData, request: JobRequest) -> None:
        run = _Run(action, data, request, data.payloads)
        with self._lock:
            self._runs[action.job.id] = run
        threading.Thread(target=self._begin, args=(run,), name="distorch-lookahead-guest-job", daemon=True).start()

    def cancel(self, job_id: int) -> None:
        with self._lock:
            if run := self._runs.get(job_id):
                run.is_cancelled.set()
                if run.link is not None:
                    run.link.send({"type": "cancel", "id": job_id})

    def watch(self, job_id: int) -> None:
        if (run := self._runs.get(job_id)) and run.link is not None:
            run.link.send({"type": "watch", "id": job_id})

    def count_messages(self) -> dict[int, int]:
        """Returns the number of messages from each guest that has a job, by the id of that job's child on this PC."""
        with self._lock:
            return {run.action.child: run.link.message_count for run in self._runs.values() if run.link is not None}

    def list_connected_pcs(self) -> frozenset[str]:
        with self._lock:
            return frozenset(map(find_node, self._links))

    def count_start_messages(self) -> dict[str, int]:
        """Returns the number of messages from each guest that is not ready yet, by its GPU."""
        with self._lock:
            return {gpu: link.message_count for gpu, link in self._links.items() if link.sources is None}

    def unload(self, gpu: str) -> None:
        if link := self._links.get(gpu):
            link.send({"type": "unload"})

    def close(self, gpu: str) -> None:
        with self._lock:
            link = self._links.pop(gpu, None)
            for run in self._runs.values():
                if run.action.job.gpu == gpu:
                    run.is_cancelled.set()
        if link is not None:
            link.close()

    def _begin(self, run: _Run) -> None:
        failed_node = ""
        try:
            self._hand_over(run)
            return
        except _Ended as ended:
            failure = ended.failure or LOST
            failed_node = ended.node
            if ended.refuses_all_jobs:
                self._post(events.GuestRefused(run.action.job.gpu, failure.text, lacks_ram=failure is LOW_RAM))
        except guest.Refused as refusal:
            failure = failures.Failure(failures.PREPARE, str(refusal), "")
        except ClusterError as error:
            failure = failures.Failure(
                "connection" if faults.is_outage(error) else failures.COPY, "the job cannot be sent", str(error)
            )
        except Exception as error:  # The job's child must not stay reserved.
            log.exception("distorch: cannot send a job to %s", run.action.job.gpu)
            failure = failures.Failure(failures.PREPARE, "the job cannot be sent", repr(error))
        self._end(run.action.job.id, failure, failed_node)

    def _end(self, job_id: int, failure: failures.Failure, failed_node: str = "") -> None:
        with self._lock:
            run = self._runs.pop(job_id, None)
        if run is not None:
            run.data.has_other_version = self._versions.differs(run.action.job.gpu)
            self._children.judge_partial_repeat(job_id)
            self._post(events.JobEnded(job_id, failure, failed_node))

    def _hand_over(self, run: _Run) -> None:
        job = run.action.job
        self._wait(run, 0.0)
        outline = guest_requests.make_prompt(run.request, job.own_plan, {})
        listed = guest_requests.list_files(outline)
        link = self._connect(run)  # The guest starts while the files are copied.
        paths = {file.path for file in listed.values()}
        has_consent = job.worker_kind in (WorkerKind.WITH_PACKS, WorkerKind.CONSENTING)
        of_packs = guest_requests.list_packs_files(outline, job.own_plan, listed) if has_consent else set()
        converted = self._conversions.convert(paths, link.inputs, of_packs)
        digests = {path: each.digest for path, each in converted.items()}
        digests.update(self._provide_files(run, link, outline, sorted(paths - converted.keys())))
        prompt = guest_requests.make_prompt(run.request, job.own_plan, self._compute_data(run))
        if job.tries_steps:
            prompt, replaced, own_data = repeats.give_own_inputs(job, prompt)
            run.request["targets"] = sorted({*run.request["targets"], *(replaced if job.is_proof else ())})
            run.payloads = {**run.payloads, **own_data}
        self._await_guest(run, link, prompt)
        if guest_requests.list_files(outline) != listed:
            raise _Ended(failures.Failure("connection", "a model file was replaced meanwhile", ""))
        used = {
            node["inputs"].get("digest") for node in prompt.values() if isinstance(node["inputs"].get("digest"), str)
        }
        inputs = {digest: data for digest, data in run.payloads.items() if digest in used}
        inputs.update(each for each in converted.values() if each.digest.startswith(guest.CONVERTED))
        guest.check_inputs(list(map(len, inputs.values())))
        offered = offers.identify(job.plan, find_node(job.gpu))
        differs = self._versions.differs(job.gpu)
        defaults = version_keys.list_defaults(prompt) if differs and not offered else {}
        request = guest_requests.make_job(run.request, prompt, listed, digests, offered, defaults)
        request["source_files"] = functions.digest_files() if differs else {}
        with self._lock:
            if run.is_cancelled.is_set() or link.failure is not None:
                raise _Ended(link.failure)
            run.link = link
            link.send_job(request, inputs)
        run.payloads = {}

    def _wait(self, run: _Run, seconds: float) -> None:
        """Tells the core that a job does not hang, and waits. Raises _Ended if it is cancelled."""
        self._post(events.JobActive(run.action.job.id))
        if run.is_cancelled.wait(seconds):
            raise _Ended

    def _connect(self, run: _Run) -> Link:
        gpu = run.action.job.gpu
        with self._lock:
            link = self._links.get(gpu)
        if link is not None and link.failure is None:
            return link
        stream = open_stream(gpu, run.action.job.device, functools.partial(self._wait, run))
        link = self._make_link(gpu, stream)
        with self._lock:
            if not run.is_cancelled.is_set():  # Otherwise close may have found no link.
                self._links[gpu] = link
                return link
        link.close()
        raise _Ended

    def _provide_files(self, run: _Run, link: Link, prompt: Prompt, paths: list[str]) -> Mapping[str, str]:
        """Waits until the other PC has all files. Returns their digests, by their paths.

        A guest that turns out to refuse the prompt ends the wait, because a copy can take minutes.
        """
        seconds = POLL_SECONDS
        while paths:
            provision = guest_routes.provide_files(
                endpoint_state.cluster.client(), find_node(run.action.job.gpu), paths
            )
            if provision.is_ready:
                return provision.digests
            if link.sources is not None:
                self._await_guest(run, link, prompt)
            self._wait(run, seconds)
            seconds = min(2 * seconds, COPY_POLL_SECONDS)
        return {}

    def _compute_data(self, run: _Run) -> dict[str, str]:
        """Has the job's child on this PC run the nodes that a guest may not. Returns the digests of their outputs."""
        request = guest_requests.make_data_request(run.request, run.action.job.own_plan)
        child = self._children.find(run.action.child)
        if request is None:
            return {}
        if child is None:
            raise _Ended
        results = run.data.results or NodeResults(run.data.answers)
        run.data.results = results
        end: concurrent.futures.Future[messages.End] = concurrent.futures.Future()
        self._children.data_ends[request["id"]] = end
        child.send_job(request, run.payloads)
        is_cancelling = False
        while not concurrent.futures.wait([end], POLL_SECONDS).done:  # The core watches this child's own messages.
            if self._children.find(run.action.child) is None:
                raise _Ended
            if run.is_cancelled.is_set() and not is_cancelling:
                is_cancelling = True
                child.cancel(request["id"])
        if failure := end.result()["failure"]:
            raise _Ended(failures.parse_failure(failure), node=end.result()["failed_node"])
        digests = {}
        for node in request["returned"]:
            if (outputs := results.read(messages.name_outputs(node))) is None:
                raise _Ended(failures.Failure(failures.PREPARE, "the data of a node cannot be sent", ""))
            data = payload.encode(outputs, "the data of a node")
            digests[node] = hashlib.sha256(data).hexdigest()
            run.payloads = {**run.payloads, digests[node]: data}
        return digests

    def _await_guest(self, run: _Run, link: Link, prompt: Prompt) -> None:
        """Waits until the guest has started, which the core limits.

        Raises _Ended unless it has this PC's code for a prompt.
        """
        while link.failure is None and link.sources is None:
            self._wait(run, POLL_SECONDS)
        if link.sources is None:
            failure = link.failure or LOST
            may_pass = failure.stage in (*failures.OUTAGE_STAGES, failures.PROCESS)  # A crashed guest starts again.
            raise _Ended(failure, refuses_all_jobs=not may_pass)
        own = sources.describe(True, link.sources["allows_all_nodes"])
        with self._lock:
            gpu = {run.action.job.gpu}
            self.unconfined = self.unconfined - gpu if link.sources["follows_rule"] else self.unconfined | gpu
        job = run.action.job
        other = link.sources
        if other["allows_all_nodes"]:
            self._post(events.GuestClassesRead(job.gpu, sources.list_lacking(own, other)))
        alike: messages.Sources = {**other, "comfyui": own["comfyui"]}  # Another version may still serve other jobs.
        compared = alike if self._versions.admits(job, own, other) else other
        if difference := sources.find_difference(own, compared, {node["class_type"] for node in prompt.values()}):
            raise _Ended(failures.Failure(failures.PREPARE, difference, ""), bool(sources.find_difference(own, alike)))

    def _make_link(self, gpu: str, stream: guest_routes.Stream) -> Link:
        return Link(stream, functools.partial(self._receive, gpu), functools.partial(self._note_close, gpu))

    def _receive(self, gpu: str, link: Link, message: Any, body: bytes) -> None:
        if message["type"] == "checked":
            self._children.note_kernel_check(gpu, message)
            return
        if message["type"] == "draw":
            self._children.noise.answer(message, body, link.send)
            return
        if message["type"] == "rows":
            self._children.note_rows(message, body, link.send)
            return
        run = self._runs.get(message["id"])
        if message["type"] == "executed":
            self._check_code(link, run, message["node"], body)
        elif run is not None and message["type"] == "end":
            self._conclude(link, run, message)
        elif run is None or run.refusal is None or message["type"] == "part":  # A later job may refer to a part.
            self._children.note_job_message(message, body)

    def _check_code(self, link: Link, run: _Run | None, node: str, body: bytes) -> None:
        """Refuses a job before the result of a node with unproven code arrives."""
        if run is None or run.refusal is not None:
            return
        job = run.action.job
        run.differing[node] = guest_versions.read_differing(body)
        run.refusal = self._versions.find_unproven(job, {node: run.differing[node]}, *_read_sources(link))
        if run.refusal is not None:
            link.send({"type": "cancel", "id": job.id})

    def _conclude(self, link: Link, run: _Run, end: messages.End) -> None:
        job = run.action.job
        run.data.has_other_version = self._versions.differs(job.gpu)
        if run.refusal is not None:
            end = {**end, "failure": run.refusal, "failed_node": "", "finished": []}
        elif end["failure"] is None and job.reference is not None and run.data.has_other_version:
            if job.is_proof and not run.is_cancelled.is_set():
                end["failure"] = self._versions.judge(job, run.data.repeat.nodes, run.differing, *_read_sources(link))
        self._children.note_job_message(end, b"")
        with self._lock:
            self._runs.pop(job.id, None)
        if run.refusal is not None:  # Before the failure, this would withdraw the job without a backoff.
            self._versions.revoke(job, *_read_sources(link))

    def _note_close(self, gpu: str, link: Link) -> None:
        with self._lock:
            is_unexpected = self._links.get(gpu) is link
            if is_unexpected:
                del self._links[gpu]
            job_ids = [job_id for job_id, run in self._runs.items() if run.link is link]
        for job_id in job_ids:
            self._end(job_id, link.failure or LOST)
        if link.failure is LOW_RAM and not job_ids:  # The next job would fill the RAM again.
            self._post(events.GuestRefused(gpu, LOW_RAM.text, lacks_ram=True))
        if is_unexpected:
            self._post(events.GuestClosed(gpu))
