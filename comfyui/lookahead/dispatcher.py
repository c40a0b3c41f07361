# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""Owns the state of sampling ahead, and gives queued prompts to children.

ComfyUI's execution thread reports the running prompt, the children's threads report their jobs, and one thread of
this module plans. No thread uses the network or waits for a child while it holds the lock.
"""

from __future__ import annotations

import dataclasses
import functools
import logging
import math
import sys
import threading
import time
from collections.abc import Callable, Mapping
from typing import Any

import folder_paths

from ..checking.automatic import Checker
from ..endpoint import state as endpoint_state
from ..errors import ClusterError
from ..forwards import replicas
from ..gain.queues import Queues
from ..prompts.graph import Prompt
from ..prompts.plan import Mode
from . import (
    catalog,
    choices,
    failures,
    files,
    job_errors,
    memory,
    overview,
    payload,
    placements,
    queued,
    schedule,
    settings,
)
from .answers import Answers, RecentParts
from .channel import Message
from .early_copies import EarlyCopies
from .forecast import HERE, Pace
from .local import Held
from .machines import NODES_SECONDS, Household, Survey
from .old_state import State
from .pool import Job, Purpose, backoff_seconds
from .process import Child
from .queued import Queued, Running
from .readiness import Readiness
from .records import Record
from .relay import is_outage
from .replay import Replay

log = logging.getLogger("distorch")

MAX_CHILDREN = 7
BUSY_SECONDS, IDLE_SECONDS = 0.25, 30.0  # between two plans without an event, with and without work
INTERRUPT_SECONDS = 0.02  # between two checks for an interrupt while ComfyUI waits for an answer
NORMAL_INTEGRITY = (
    "the process that samples ahead starts without Windows' low integrity level, because the GPU's driver may not "
    "work with it. Native code of node packs can write files in that process until ComfyUI restarts"
)


class Dispatcher:
    def __init__(self, queue: Any, clock: Callable[[], float] = time.monotonic) -> None:
        self.lock = threading.Condition()  # guards the state, and is notified when a job changes
        self._state, self._wake = State(queue, clock, self._start_child), threading.Event()
        self.checker = Checker(self._state, self.lock)
        self._readiness = Readiness(self._state, self.lock)
        self._early_copies = EarlyCopies()
        self._excluded: tuple[str, ...] = ()  # the PCs whose answers have been discarded
        self._thread: threading.Thread | None = None
        self._survey, self._budget, self._parts = Survey(), memory.Budget(), RecentParts()
        self._payloads = payload.Cache()  # replaced when the outputs may have changed, or are no longer held
        self._queues = Queues(clock)  # needs no lock
        self._epoch = 0  # a child drops its cache when this changes

    @property
    def held(self) -> Mapping[str, Held]:
        """Outputs by the digests of their nodes. Reading them needs no lock."""
        return self._state.held

    def start(self) -> None:
        """Starts planning, or plans again. Call it only after ComfyUI has imported its packs."""
        with self.lock:
            self._start_planning()
        self.wake()

    def wake(self) -> None:
        self._wake.set()

    def expect(self, prompt: Prompt | None, extra_data: dict[str, Any], outputs: list[str]) -> None:
        """Sets the validated prompt that Run would queue now, or clears it with None. Any thread may call it."""
        with self.lock:
            self._state.next = None if prompt is None else (math.inf, "", prompt, extra_data, outputs)
        self.wake()

    def apply_exclusions(self) -> Household:
        """Discards all answers of the PCs that have failed a check, and returns the PCs."""
        with self.lock:
            self._state.apply_exclusions()
            household = self._state.household
            if set(household.excluded) - set(self._excluded):  # both caches hold encoded texts
                self._parts, self._epoch = RecentParts(), self._epoch + 1
            self._excluded = household.excluded
            return household

    def report(self, note: str) -> None:
        """Shows a note in the tab. During a prompt, it is also the reason in that prompt's record."""
        with self.lock:
            self._state.setbacks.report(note)
            if self._state.running is not None:
                self._state.running.local_reason = note

    def status(self) -> dict[str, Any]:
        self.start()  # the next answer has the PCs that have joined or left
        with self.lock:
            last = self._queues.last
            described = overview.describe(self._state, self._readiness, self._early_copies.progress)
            return {**described, **({"last_queue": dataclasses.asdict(last)} if last else {})}

    def read_history(self) -> tuple[float, list[Record], list[failures.Entry]]:
        """Returns the clock's time, the records of the recent prompts and the recent failures."""
        with self.lock:
            return self._state.clock(), list(self._state.records.recent), list(self._state.failures.recent)

    def retry_returned(self) -> None:
        """Lets the workflows that have returned to ComfyUI, and all failed work, use the other PCs again."""
        with self.lock:
            self._state.switch.forget_returns()
            self._state.forget_failures()
            self._state.setbacks.begin_workflow()  # the note is about the forgotten failures
            self._readiness.reset()
        self.wake()

    # The following methods are for the running prompt.

    def reset(self) -> None:
        """Forgets what ComfyUI has dropped with its cache, and has the children do the same."""
        state = self._state
        with self.lock:
            state.held, self._parts, self._epoch = {}, RecentParts(), self._epoch + 1
            state.workflows.reset()
            self.checker.reset()
            for job in list(state.jobs.values()):
                state.drop(job)

    def begin(self, prompt: Prompt, prompt_id: str, extra_data: dict[str, Any], execute_outputs: list[str]) -> Running:
        """Takes the arguments of ComfyUI's PromptExecutor.execute."""
        state = self._state
        found, times = settings.read(state.settings), self._queues.begin(prompt_id, prompt, execute_outputs)
        with self.lock:
            state.configure(found)
            state.setbacks.begin_prompt()
            item = state.find_item((0, prompt_id, prompt, extra_data, execute_outputs))
            reason = placements.explain_missing_job(state, item)
            running = state.running = Running(item, Pace(state.clock()), times, began=state.clock(), local_reason=reason)
            if not item.plan.is_empty:
                state.set_latest(item)
            self.checker.yield_to_prompts()
            self._readiness.update()
            if not state.jobs and not state.queue.queue:  # a binding of the last queue may be left
                replicas.bind("")
            if item.plan.models or found.uses_other_pcs:
                self._start_planning()
        self.wake()
        return running

    def find_usable_job(self, running: Running) -> Job | None:
        with self.lock:
            usable = choices.find_usable_job(self._state, running)
            if usable is None and (job := self._state.jobs.get(running.item.plan.key)) is not None:
                running.local_reason = placements.explain_declined_job(self._state, job)
            return usable

    def serve(self, running: Running, replay: Replay | None) -> None:
        """Sets how the running prompt gets its forwards. Its job ends unless the replay has it."""
        state = self._state
        with self.lock:
            running.replay, running.pace = replay, Pace(state.clock())
            job = state.jobs.get(running.item.plan.key)
            if job is not None and job is not running.job:
                running.has_declined_job = True
                state.switch.record_late(job)
                if not job.is_loading:
                    state.give_up(job)
            if running.job is None:
                choices.reserve_home(state)
        self.wake()

    def await_answer(self, job: Job) -> bool:
        with self.lock:
            if not choices.is_worth_waiting(self._state, job, schedule.MAX_WAIT):
                return False
            self.lock.wait(INTERRUPT_SECONDS)
            return True

    def is_sooner_here(self, job: Job) -> bool:
        with self.lock:
            return choices.is_sooner_here(self._state, job)

    def abandon(self, job: Job, is_wrong: bool) -> None:
        state = self._state
        with self.lock:
            if is_wrong:
                self._epoch += 1  # the child may have cached a file that was replaced
                self._payloads = payload.Cache()
                state.setbacks.count_miss(job)
                self._drop_jobs(job.plan.kind)
            state.give_up(job)
            choices.reserve_home(state)
        self.wake()

    def offer(self, running: Running, outputs: dict[str, Held]) -> None:
        """Keeps data of the running prompt, by the digests of its nodes."""
        with self.lock:
            running.offered.update(outputs)
            self._state.held = {**self._state.held, **outputs}
        self.wake()

    def hold(self, digest: str, held: Held) -> None:
        """Keeps the outputs of a queued prompt's node."""
        with self.lock:
            self._state.held = {**self._state.held, digest: held}
        self.wake()

    def begin_sampling(self) -> None:
        """Has a model that is not placed yet planned for the whole queue, instead of again for the second prompt."""
        state = self._state
        with self.lock:
            state.read_queue()
            self._bind_running(is_between_samplings=True)
            if state.latest is not None and state.latest.plan.mode is not Mode.OTHER_PCS:
                demand = state.describe_demand(state.latest.plan.models)
                is_first = demand.prompts > 1 and not state.machines.home
                wanted = replicas.Demand(demand.prompts, demand.forwards, not demand.has_one_class)
                replicas.expect_queue(wanted if is_first else None, has_queue=demand.prompts > 1)

    def find_missing_inputs(self) -> list[Queued]:
        with self.lock:
            return choices.find_missing_inputs(self._state)

    def give_up_input(self, item: Queued, node: str, reason: str) -> None:
        with self.lock:
            self._state.give_up_input(item, node, reason)

    def record_step(self, running: Running, sampler: str, value: float, total: float, targets: list[Any]) -> None:
        state = self._state
        with self.lock:
            found = running.item.plan
            if found.mode is not Mode.OTHER_PCS:
                state.workflows.latest.samplers[found.loaders[sampler]] = targets
            running.pace.record_step(state.clock(), sampler, value, total, found.steps_at_once)
            state.forecast.record_pace(found, HERE, running.pace)
            if state.window or running.pace.done <= 1:
                self.wake()

    def set_parts(self, targets: list[Any]) -> None:
        """Sets the cluster.Target of each text encoder and VAE of the latest prompt."""
        with self.lock:
            self._state.workflows.latest.parts = targets or self._state.workflows.latest.parts

    def end(self, running: Running, is_success: bool) -> None:
        state = self._state
        with self.lock:
            found, replay, now = running.item.plan, running.replay, state.clock()
            state.running, state.has_succeeded = None, is_success and not found.is_empty
            if is_success and replay is None and not running.fallback_reason:
                state.forecast.record_end(now, found, HERE, running.pace)
            elif is_success and replay is not None and running.job is not None and replay.has_hits and not running.fallback_reason:
                state.forecast.record_after(found, now - running.pace.start - replay.waited_seconds)
                state.setbacks.count_hit(running.job)
            if running.job is not None:
                state.drop(running.job)
                if running.fallback_reason and replay is not None and not replay.has_hits:  # a loader may fail only in ComfyUI
                    state.setbacks.count_unused(running.job)
                    if state.setbacks.is_paused(found):
                        self._drop_jobs(found.kind)
            if running.fallback_reason and not (replay and replay.has_wrong_job):  # that note names the cause
                state.setbacks.report(f"a prompt continued on ComfyUI's own model: {running.fallback_reason}")
            if found.mode is Mode.SHARED and state.switch.record_shared_image(found, running.pace.step_seconds, bool(running.fallback_reason)):
                state.items = {}
            state.setbacks.end_prompt(found)
            replicas.expect_queue(None)
        self.wake()
        with state.queue.mutex:
            waiting = {entry[1] for entry in state.queue.queue}
        with self.lock:
            machine, reason = placements.explain_result(running)
            state.records.add(Record(running.item.id, machine, reason, is_success, now - running.began, now, running.item.prompt), waiting)
        self._record_times(running, is_success, waiting)

    def _record_times(self, running: Running, is_success: bool, waiting: set[str]) -> None:
        """Adds a finished prompt to its queue, and lets the switch compare that queue with ComfyUI alone at its end."""
        state, times = self._state, running.times
        if running.item.run_on == queued.EVERY_PC:  # Check with my workflow repeats the prompt on every PC
            return self._queues.discard()
        self._queues.end(times, is_success, waiting)
        compared = times.compare_delegated() if is_success and times.is_substituted and not running.item.run_on else None
        with self.lock:
            if compared:
                state.switch.record_times(running.item.plan, *compared)
            if not waiting and state.switch.end_queue():
                state.items = {}

    def report_unsupported(self, note: str) -> None:
        """Reports why this ComfyUI cannot sample ahead, if prompts are queued."""
        if self._state.queue.queue:
            self.report(note)

    # The following methods plan. Unless they take the lock, the caller holds it.

    def _drop_jobs(self, kind: str) -> None:
        for job in [job for job in self._state.jobs.values() if job.plan.kind == kind]:
            self._state.drop(job)

    def _start_planning(self) -> None:
        if self._thread is None:
            self._thread = threading.Thread(target=self._plan_forever, name="distorch-lookahead", daemon=True)
            self._thread.start()

    def _plan_forever(self) -> None:
        timeout, failures = None, 0
        while True:
            self._wake.wait(timeout)
            self._wake.clear()
            try:
                timeout, failures = self._plan(), 0
            except Exception:  # ComfyUI computes every prompt that has no job
                log.exception("distorch: cannot plan the queued prompts")
                timeout, failures = BUSY_SECONDS, failures + 1
                time.sleep(backoff_seconds(failures))

    def _plan(self) -> float | None:
        """Starts and cancels jobs. Returns the seconds until the next call, or None if only an event can need one."""
        state = self._state
        current = settings.read(state.settings)
        with self.lock:
            if state.running is None and state.queue.currently_running:
                return BUSY_SECONDS  # a prompt has left the queue and has not begun, or the reverse
            state.configure(current)
            state.read_queue()
            self._bind_running()
            demands = state.describe_demands()
            needs_pcs = current.uses_other_pcs or state.latest and state.latest.plan.moves
            has_work = state.workflows.latest.samplers or state.pool or state.window or needs_pcs
        found = self._survey.read(state.clock(), demands) if has_work else {}
        with self.lock:
            if state.running is None and state.queue.currently_running:
                return BUSY_SECONDS
            state.set_machines(self._survey.household, found, demands)
            self.apply_exclusions()
            self.checker.yield_to_prompts()
            self._readiness.update()
            state.consider_sharing()
            state.read_queue()
            state.report_obstacle()
            choices.yield_to_running(state)
            self._resize_pool()
            self._bind_running()
            starts = choices.choose_starts(state)
            early_copies = choices.list_early_copies(state)
            loading = [job.machine for job in state.jobs.values() if job.is_loading]
        for start in starts:
            self._start(*start)
        self._early_copies.follow(state.clock(), early_copies, loading)
        self._readiness.start_due()
        self.checker.start_due(self._make_epoch)
        with self.lock:
            if (latest := state.latest) is not None and latest.plan.targets and latest.plan.mode is Mode.EXPLICIT:
                state.pool.warm_up(state.clock(), lambda: {**queued.make_loading_request(latest), "epoch": self._epoch})
            if not state.held:
                self._payloads = payload.Cache()
            if state.pool.is_busy or state.window and state.machines.spare_count:
                return BUSY_SECONDS
            if state.window or state.list_open_guess() or state.running or self._readiness.is_pending:  # a PC may join or leave while no event comes
                return NODES_SECONDS
            return IDLE_SECONDS if state.pool or state.settings.uses_other_pcs or state.latest and state.latest.plan.moves else None

    def _wants_early_child(self) -> bool:
        state = self._state
        return state.latest is None and state.settings.uses_other_pcs and not state.pool.has_started and settings.has_cache()

    def _resize_pool(self) -> None:
        """A child needs seconds of CPU time to start, so a single prompt starts none while it runs.

        With Use my other PCs, the first one starts with ComfyUI, so that the first queue need not wait for it.
        A child does not wait for a replica. The child of a lost PC stays until its idle timeout, because the PC may return.
        """
        state = self._state
        is_before_first = state.latest is None and state.settings.uses_other_pcs
        has_test = settings.has_cache() and any(not self._readiness.is_full(pc) for pc in self._readiness.list_due())
        machines, items = state.household.machines if is_before_first or has_test else state.machines, [*state.list_waiting(), *state.list_open_guess()]
        is_early = state.running is None and self._wants_early_child()
        has_work = any(map(state.is_eligible, items)) or any(map(state.needs_idle_warm_up, state.household.others))
        has_work = has_work or has_test or self.checker.find_due() is not None
        wanted = min(machines.spare_count, max(1, machines.replica_count)) if has_work else min(machines.spare_count, int(is_early))
        allowed = max(min(MAX_CHILDREN, machines.spare_count), len(state.pool)) if state.settings.samples_ahead else 0
        wanted = min(wanted, allowed)
        state.shortage = self._budget.find_shortage() if wanted > len(state.pool) else ""
        state.pool.resize(state.clock(), min(wanted, len(state.pool) + (not state.shortage)), allowed)
        children = len(state.pool) if state.shortage and self._budget.find_ram_shortage() else max(wanted, len(state.pool))
        if state.failures.is_stopped(failures.CHILD):
            children = len(state.pool)
        plans = [*(item.plan for item in items), *(job.plan for job in state.jobs.values() if not job.is_done)]
        job_bytes = max((state.caps.find(found.kind, found.own_model_bytes) for found in plans), default=memory.WORKING_BYTES)
        self._budget.reserve(children - state.pool.ready_count, children, job_bytes)
        self._budget.ask_for_space(state.queue, state.shortage, state.is_comfyui_idle)

    def _bind_running(self, is_between_samplings: bool = False) -> None:
        """Keeps ComfyUI's own sampling, encoding and decoding on its PC while the other PCs have jobs to do.

        Otherwise the cluster sends them to any PC that is between two steps. The binding does not change during a
        sampling if a PC has another numerics class, because that could move a row of a batch to another class.
        """
        state = self._state
        machines = state.machines
        if machines.other_classes and state.running is not None and not is_between_samplings:
            return
        has_work = len(machines.home) == 1 and (
            any(not job.is_done for job in state.jobs.values()) or state.pool.ready_count and choices.make_schedule(state, needs_inputs=False).assignments
        )
        replicas.bind(machines.home[0] if has_work else "", parts=True)

    # The following methods start jobs and receive their messages.

    def _start(self, item: Queued, machine: str, purpose: Purpose) -> None:
        """Asks for the state of a prompt's files and starts its job. It takes the lock."""
        state = self._state
        with self.lock:
            found, held = item.plan, state.held
            if item is state.latest:  # a repetition must sample again
                state.switch.note_idle_warm_up(found, machine)
                held = {digest: h for digest, h in held.items() if digest not in {found.digests[node] for node in found.sampled}}
            excludes = state.household.list_excludes(machine) if found.mode is Mode.OTHER_PCS else state.household.excluded
            job = Job(found, item.cut(held), machine, Pace(state.clock()), purpose, excludes=excludes, original=item.prompt)
            job.has_other_class = machine in state.find_machines(found).other_classes
        if job.cut.missing:
            return
        try:
            job.revisions = files.read_revisions(job.cut.prompt)
            if found.moves:
                files.check_copies(job.cut.prompt)
            sent = {node: held[found.digests[node]].outputs for node in job.cut.sent}
            request, inputs = queued.make_request(item, job, sent, self._payloads)
        except (ClusterError, OSError, TypeError, ValueError) as e:
            with self.lock:
                job.failure = job_errors.describe_refusal(e, item.prompt)
                state.count_failure(job)
                state.fail(job, f"cannot start: {e}")
            return self.wake()
        with self.lock:
            job.answers, job.pace = Answers(folder_paths.get_temp_directory(), self._parts, job.revisions), Pace(state.clock())
            is_running = state.running is not None and state.running.item.plan.key == found.key  # it may have begun meanwhile
            is_free = machine in state.list_idle() or item is state.latest and state.running is None
            request.update(epoch=self._make_epoch(job), gpu_bytes=state.caps.find(found.kind, found.own_model_bytes))
            if is_free and not is_running and state.pool.start(job, request, inputs):
                state.jobs[found.key] = job
                if purpose is Purpose.TRIAL:
                    state.forecast.record_trial(state.clock(), found, machine)

    def _make_epoch(self, job: Job) -> Any:
        """RecentParts has an earlier job's encodings only for the same files, so the child must not keep them for others."""
        return [self._epoch, *sorted(set(job.revisions.values()))] if job.plan.mode is Mode.OTHER_PCS else self._epoch

    def _start_child(self) -> Child:
        try:
            certificate = endpoint_state.cluster.client().connection.ca
        except ClusterError as e:
            raise OSError(str(e)) from None
        lowers_integrity = not self._state.pool.has_native_start_failure
        if not lowers_integrity and sys.platform == "win32":
            log.warning("distorch: %s", NORMAL_INTEGRITY)
        setup = settings.describe_comfyui(self._state.catalog, certificate, lowers_integrity)
        return Child(setup, folder_paths.get_temp_directory(), endpoint_state.cluster.client, self._on_message)

    def _on_message(self, child: Child, message: Message, data: bytes) -> None:
        """Handles a child's message. It takes the lock."""
        state = self._state
        if message["type"] == "abort":
            return child.relay.cancel(message["call"])
        with self.lock:
            if message["type"] == "request":
                return child.relay.start(message, data, functools.partial(self._keep, state.pool.find_job(child, message["id"])))
            if message["type"] == "ready":
                self._budget.child_ram_bytes = message["ram_bytes"]
                state.set_imports(catalog.read_imports(message, state.catalog.imports))
            job = state.pool.receive(state.clock(), child, message)
            if job is not None and message["type"] == "memory":
                state.caps.record(job.plan.kind, message["gpu_bytes"])
            if job is not None and not self.checker.receive(job, message) and not self._readiness.receive(job):
                state.forecast.record_pace(job.plan, job.machine, job.pace)
                state.switch.record(job)
                if job.is_done:
                    state.finish(job)
            self.lock.notify_all()
        if message["type"] in ("ready", "failed", "memory", "progress", "end", "exit"):
            self.wake()

    def _keep(self, job: Job | None, key: str, answer: bytes | ClusterError, branch: int | None, begin: float, end: float) -> None:
        """Stores the answer to a job's forward. It takes the lock."""
        if job is None:
            return
        error = ""
        try:
            if not isinstance(answer, ClusterError):
                job.answers.add(key, answer, branch, begin, end)
        except OSError as e:
            error = f"cannot be stored: {e}"
        with self.lock:
            job.pace.last_report, job.has_cluster_error = self._state.clock(), isinstance(answer, ClusterError)
            job.has_outage = is_outage(answer)
            if error:
                self._state.fail(job, error)
            self.lock.notify_all()
