# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""Proves once for each version of ComfyUI that the hooks still work, because equal signatures prove no behaviour.

It accompanies a readiness job. ComfyUI must do a task for that job while it is idle. Then two tiny prompts pass through
ComfyUI's own queue: one adopts the job's result, and one is cancelled while it waits. The scheduler's core gives
neither a turn, and they leave nothing in the history or in ComfyUI's cache.
"""

from __future__ import annotations

import contextlib
import copy
import dataclasses
import enum
import functools
import hashlib
import logging
import pathlib
import threading
import time
import uuid
from collections.abc import Callable, Iterator
from typing import Any

import folder_paths
import nodes
import torch

from ..comfy_internals.host import interrupt, versions
from ..gain.queues import Queues
from ..node_outputs.outputs.tracer import Tracer
from ..prompts import planner
from ..prompts.plan import NO_JOB, Mode, WorkerKind
from ..scheduler import actions
from ..scheduler.options import Imports, Permissions
from ..scheduler.queued import Inputs, Queued
from ..scheduler.retries import failures
from ..scheduler.workers.job import Phase
from ..workers.job_data import readiness_job
from ..workers.job_data.preparation import JobData
from ..workers.planning.catalog import Catalog
from ..workers.protocol import messages
from ..workers.running import adapter
from ..workers.running.guard import logging_errors
from .driver.dispatcher import Dispatcher
from .followed_prompt import FollowedPrompt
from .local import Call
from .output_adoption import OutputAdoption
from .running import RunningPrompt
from .substituter import Substituter
from .turn import Turn
from .ways.adopted_job import AdoptedJob
from .ways.choice import KeptFiles
from .ways.way import Way

log = logging.getLogger("distorch")

STEP_SECONDS = 30.0  # An idle ComfyUI may first collect its garbage.
CANCEL_SECONDS = 5.0  # The user's next prompt waits this long if Cancel is lost.
POLL_SECONDS = 0.02
MAX_ATTEMPTS = 5  # A step is tried this often if the user cancels its prompt.
EXECUTOR_SOURCES = ("comfyui_version.py", "main.py", "server.py", "execution.py", "comfy_execution/*.py")


class Step(enum.Enum):
    """Each value completes "it failed to"."""

    WAKE = "run a task while ComfyUI is idle"
    ADOPT = "take a node's result from another GPU"
    CANCEL = "cancel a prompt that waits for another GPU"


class _Failed(Exception):
    """Its text is a clause."""


class _Cancelled(_Failed):
    """The user's Cancel or Clear queue has hit the test's prompt, unless ComfyUI does that every time."""


@dataclasses.dataclass(eq=False)
class _Trial:
    """One of the test's prompts."""

    data: JobData | None  # It is None for the prompt that is cancelled.
    id: str = dataclasses.field(default_factory=lambda: f"{readiness_job.TEST_PREFIX}{uuid.uuid4()}")
    has_begun: threading.Event = dataclasses.field(default_factory=threading.Event)
    has_seen_cancel: bool = False
    turn: _TestTurn | None = None
    messages: list[adapter.Message] | None = None  # They are set when it has ended.


class SmokeTest:
    """Any thread may use it."""

    def __init__(self, dispatcher: Dispatcher) -> None:
        self._dispatcher = dispatcher
        self._store = dispatcher.checks.proofs
        self._sources = ""
        self._due: set[Step] = set()
        self._failures: dict[Step, str] = {}
        self._accompanied: set[int] = set()  # The ids of the readiness jobs.
        self._trials: dict[str, _Trial] = {}  # By id, until they have left the history.
        self._step_lock = threading.Lock()

    @property
    def is_running(self) -> bool:
        return bool(self._accompanied and self._due)

    def describe_failure(self) -> str:
        """Returns a sentence that names the first step that has failed, or ""."""
        causes = dict(self._failures)
        if (step := next((step for step in Step if step in causes), None)) is None:
            return ""
        return f"The test with ComfyUI {versions.read_running()} failed to {step.value}: {causes[step]}."

    def install(self) -> None:
        """Adds the test's nodes to ComfyUI if a step is due. A later addition would disturb GET /object_info."""
        self._sources = _digest_sources()
        passed = self._store.list_keys(self._sources)
        self._due = {step for step in Step if step.name not in passed}
        if self._due:
            nodes.NODE_CLASS_MAPPINGS.update(readiness_job.NODE_CLASSES)
            self._dispatcher.effects.accompany_readiness = self._accompany
            self._dispatcher.effects.needs_built_in_check = True

    def owns(self, call: adapter.Execution) -> bool:
        return call.id in self._trials

    def clear_history(self) -> None:
        """Is called after each change of the queue, before a client can read the history."""
        for trial in list(self._trials.values()):
            if (ended := adapter.take_messages(self._dispatcher.queue, trial.id)) is not None:
                trial.messages = ended
                self._trials.pop(trial.id, None)

    @contextlib.contextmanager
    def following(self, followed: FollowedPrompt, tracer: Tracer) -> Iterator[None]:
        """Surrounds one of its prompts, on ComfyUI's execution thread."""
        trial = self._trials[followed.call.id]
        with contextlib.ExitStack() as stack:
            with logging_errors():
                stack.enter_context(adapter.borrowing(followed.call.executor))
                trial.has_begun.set()
                if trial.data is None:
                    trial.has_seen_cancel = _poll(interrupt.is_requested, CANCEL_SECONDS)
                else:
                    trial.turn = _TestTurn(self._dispatcher, tracer, followed.call, trial.data)
                    followed.prepare(trial.turn)
            with followed.running():
                yield

    def _accompany(self, data: JobData) -> bool:
        """Returns whether the test takes over a new readiness job's results, which it discards at its end."""
        if not self._due:
            return False
        self._accompanied.add(data.job.id)
        threading.Thread(target=self._run, args=(data,), name="distorch-smoke-test", daemon=True).start()
        return True

    def _run(self, data: JobData) -> None:
        try:
            self._take_step(Step.WAKE, self._wake)
            self._dispatcher.wait_until(lambda _: data.job.is_done)
            if data.job.phase is Phase.FINISHED:
                self._dispatcher.effects.needs_built_in_check = False
                self._take_step(Step.ADOPT, functools.partial(self._adopt, data))
                self._take_step(Step.CANCEL, self._cancel)
            elif (failure := data.job.failure) and failure.stage == failures.PROCESS:
                self._take_step(Step.ADOPT, functools.partial(_report_crash, failure))
        finally:
            self._accompanied.discard(data.job.id)
            data.answers.discard()
            data.answers.close()

    def _take_step(self, step: Step, attempt: Callable[[], None]) -> None:
        with self._step_lock:
            if step not in self._due:
                return
            try:
                _repeat_if_cancelled(attempt)
            except Exception as error:  # Any name of ComfyUI may have changed its meaning.
                self._failures[step] = str(error) if isinstance(error, _Failed) else repr(error)
                log.warning("distorch: %s", self.describe_failure(), exc_info=not isinstance(error, _Failed))
                return
            self._store.add(self._sources, step.name)
            self._failures.pop(step, None)
            self._due.remove(step)
            if not self._due:
                log.info("distorch: the test with ComfyUI %s has passed", versions.read_running())

    def _wake(self) -> None:
        has_run = threading.Event()
        self._dispatcher.effects.budget.execution_thread.submit(has_run.set)
        while not has_run.wait(STEP_SECONDS):
            if self._dispatcher.query(lambda state: state.is_comfyui_idle):
                raise _Failed(f"it has not run within {STEP_SECONDS:g} s")

    def _adopt(self, data: JobData) -> None:
        assert data.results is not None
        sent = data.results.read(messages.name_outputs(readiness_job.KERNELS))
        if sent is None or not data.results.has_result(readiness_job.KERNELS):
            raise _Failed(f"the process on {data.job.gpu} has returned none")
        trial = self._enqueue(_Trial(data))
        self._await_end(trial, "execution_success")
        turn = trial.turn
        if turn is None or turn.received is None or not turn.has_seen_progress:
            raise _Failed("distorch does not see the nodes that ComfyUI runs")
        if not turn.running.reader or not turn.running.reader.has_hits:
            raise _Failed(turn.running.fallback_reason or "ComfyUI has run that node itself")
        if not torch.equal(turn.received, sent[0][0]["samples"]):
            raise _Failed("the next node has received another value")

    def _cancel(self) -> None:
        trial = self._enqueue(_Trial(None))
        _poll(lambda: trial.has_begun.is_set() or self._has_ended(trial), STEP_SECONDS)
        adapter.cancel(self._dispatcher.queue, trial.id)
        self._await_end(trial, "execution_interrupted")
        if not trial.has_seen_cancel:
            raise _Failed("it has continued to wait")

    def _enqueue(self, trial: _Trial) -> _Trial:
        self._trials[trial.id] = trial
        prompt = copy.deepcopy(readiness_job.DIRECT_PROMPT)
        while not adapter.enqueue_if_idle(self._dispatcher.queue, prompt, trial.id, [readiness_job.TARGET]):
            self._dispatcher.wait_until(lambda state: state.is_comfyui_idle)
            time.sleep(POLL_SECONDS)
        return trial

    def _has_ended(self, trial: _Trial) -> bool:
        has_left = not adapter.is_queued_or_running(self._dispatcher.queue, trial.id)
        self.clear_history()
        return has_left

    def _await_end(self, trial: _Trial, expected: str) -> None:
        """Raises _Failed unless the prompt has passed the hooks, and has ended with the expected event."""
        if not _poll(lambda: self._has_ended(trial), STEP_SECONDS):
            adapter.cancel(self._dispatcher.queue, trial.id)
            raise _Failed(f"its prompt has not ended within {STEP_SECONDS:g} s")
        if trial.messages is None:
            self._trials.pop(trial.id, None)
            raise _Cancelled("its prompt was removed from the queue")
        if not trial.has_begun.is_set():
            raise _Failed("distorch does not see the prompts that ComfyUI begins")
        event, details = (trial.messages or [("no message", {})])[-1]
        if event != expected:
            failure = _Cancelled if event == "execution_interrupted" else _Failed
            raise failure(str(details.get("exception_message", f"its prompt has ended with {event}")).strip())


class _QuietAdoption(OutputAdoption):
    def _compare_code(self, *args: Any, **kwargs: Any) -> None:
        """The test's node calls no function that a pack of only one process could have replaced."""

    def _report_sampling(self, node: str) -> None:
        self.has_hits = True


class _QuietJob(AdoptedJob):
    adoption_class = _QuietAdoption


class _TestTurn(Turn):
    """It takes a readiness job in the place of the job that the core would choose."""

    def __init__(self, dispatcher: Dispatcher, tracer: Tracer, call: adapter.Execution, data: JobData) -> None:
        plan = planner.make_plan(call.prompt, call.outputs, Catalog(Permissions(), Imports()), Mode.OTHER_PCS)
        item = Queued(call.id, 0, call.prompt, plan, call.extra_data, call.outputs)
        running = RunningPrompt(item, Queues(dispatcher.clock).begin(call.id, call.prompt, call.outputs))
        super().__init__(dispatcher, Substituter(), tracer.call_keys, tracer, running, call.executor.caches.outputs)
        job = dataclasses.replace(
            data.job, item=item, cut=item.cut(plan.find_job() or NO_JOB, {}), worker_kind=WorkerKind.LOCAL
        )
        self.received: torch.Tensor | None = None  # By the last node.
        self.has_seen_progress = False
        self._data = dataclasses.replace(data, job=job)
        self._tracer = tracer

    def _choose_way(self, must_stay: bool) -> tuple[Way, KeptFiles]:
        job = self._data.job
        placement = actions.Placement(job.gpu, (), frozenset(job.cut.prompt), keeps_loaders=True)
        return _QuietJob(self._dispatcher, self.running, self._substituter, self._tracer, placement, self._data), ()

    def start_handler(self, node_id: str, state: Any, prompt_id: str) -> None:
        self.has_seen_progress = True

    async def run_node(self, node: str, call: Call, instance: Any, inputs: Inputs) -> Any:
        if node == readiness_job.TARGET:
            self.received = inputs["latent"][0]["samples"]
            self.running.fallback_reason = self.way.fallback_reason
        return await super().run_node(node, call, instance, inputs)


def _repeat_if_cancelled(attempt: Callable[[], None]) -> None:
    for _ in range(MAX_ATTEMPTS - 1):
        with contextlib.suppress(_Cancelled):
            return attempt()
    return attempt()


def _report_crash(failure: failures.Failure) -> None:
    """The core would only restart that child, and then leave its GPU unused."""
    raise _Failed(": ".join([failure.text, *failure.output[-1:]]).rstrip(".\n"))


def _poll(condition: Callable[[], bool], seconds: float) -> bool:
    deadline = time.monotonic() + seconds
    while not condition():
        if time.monotonic() > deadline:
            return False
        time.sleep(POLL_SECONDS)
    return True


def _digest_sources() -> str:
    """Identifies ComfyUI's executor and its adapter. ComfyUI's main branch changes without a new version number."""
    root = pathlib.Path(str(folder_paths.__file__)).parent
    files = [file for pattern in EXECUTOR_SOURCES for file in sorted(root.glob(pattern))]
    return hashlib.sha256(b"".join(file.read_bytes() for file in (*files, pathlib.Path(adapter.__file__)))).hexdigest()
