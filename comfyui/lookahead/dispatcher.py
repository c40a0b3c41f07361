# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""Owns the state of sampling ahead, and gives queued prompts to children.

ComfyUI's execution thread reports the running prompt, the children's threads report their jobs, and one thread of
this module plans. No thread uses the network or waits for a child while it holds the lock.
"""

from __future__ import annotations

import dataclasses
import heapq
import logging
import threading
import time
from collections.abc import Callable
from typing import Any

from .. import progress, replicas
from ..recording.deployment import RecordedTarget
from . import fingerprints, graph, payload, reasons, schedule, settings
from .catalog import Catalog, Comparer, read_list
from .channel import Message
from .forecast import HERE, Forecast, Pace
from .graph import Plan, Prompt
from .local import Held
from .machines import NODES_SECONDS, Demand, Machines, Models, Survey, Workflow
from .pool import Job, Pool, backoff_seconds
from .process import Child
from .stamps import Stamper, Unrepeatable

log = logging.getLogger("distorch")

WINDOW = 32  # queued prompts that are considered
MAX_RESULT_BYTES = 1 << 30  # no job starts while the waiting results are larger
MAX_CHILDREN = 7
MAX_WORKFLOWS = 4  # whose deployments are remembered
BUSY_SECONDS, IDLE_SECONDS = 0.25, 30.0  # between two plans without an event, with and without work


@dataclasses.dataclass(eq=False)
class Queued:
    """A prompt in ComfyUI's queue, or the running one."""

    id: str
    number: float
    prompt: Prompt
    plan: Plan
    previews: str | None  # the preview method that the prompt asks for
    is_refused: bool = False  # a job for it failed, or could not be made


@dataclasses.dataclass(eq=False)
class Running:
    item: Queued
    pace: Pace
    served_at: float | None = None  # when ComfyUI got the results of a job
    machine: str = ""  # of that job


class Dispatcher:
    def __init__(self, queue: Any, clock: Callable[[], float] = time.monotonic) -> None:
        self.clock, self.stamper = clock, Stamper()
        self.lock = threading.Condition()  # notified when a job changes
        self.running: Running | None = None
        self.held: dict[str, Held] = {}  # by the digest of the node
        self._queue, self._wake = queue, threading.Event()
        self._thread: threading.Thread | None = None
        self._catalog: Catalog | None = None
        self._comparer = Comparer()
        self._is_compared = False  # with the code of a child
        self._code_obstacle = ""  # why a child computes differently
        self._is_enabled = True
        self._items: dict[int, Queued] = {}  # by the identity of the prompt's dict, which they keep alive
        self._window: list[Queued] = []  # the next prompts that load no other models than _latest
        self._has_same_weights = True  # see reasons.State
        self._latest: Queued | None = None  # the running prompt, or the last one
        self._workflows: dict[Models, Workflow] = {}  # the most recently used last
        self._workflow = Workflow()  # of _latest
        self._own_workflow = self._workflow  # of the latest prompt without a job; its first replica takes no jobs
        self._jobs: dict[str, Job] = {}  # by Plan.key
        self._failures: dict[str, tuple[int, float]] = {}  # by PC: how many in a row, and when to try again
        self._pool, self._forecast, self._survey = Pool(self._start_child), Forecast(), Survey()
        self._epoch = 0
        self._note = self._logged_note = ""

    @property
    def _machines(self) -> Machines:
        return self._workflow.machines

    def wake(self) -> None:
        self._wake.set()

    # The following methods are for ComfyUI's execution thread.

    def reset(self) -> None:
        """Forgets what ComfyUI has dropped with its cache, and has the children do the same."""
        with self.lock:
            self.stamper, self._epoch = Stamper(), self._epoch + 1
            self.held.clear()
            self._workflows = {models: found for models, found in self._workflows.items() if found is self._workflow}
            self._workflow.samplers, self._workflow.machines = {}, Machines(spare_count=self._machines.spare_count)
            for job in list(self._jobs.values()):
                self._drop(job)

    def begin(self, prompt: Prompt, prompt_id: str, extra_data: dict[str, Any], execute_outputs: list[str]) -> Running:
        """Takes the arguments of ComfyUI's PromptExecutor.execute."""
        allowed = read_list()
        if self._code_obstacle:  # the pack may have removed its patch
            self._is_compared = False
            self._compare_with_child()
        with self.lock:
            if self._catalog is None or self._catalog.allowed != allowed:
                self._set_catalog(Catalog(allowed))
            if not self._logged_note:  # the note is about an earlier queue
                self._note = ""
            item = self._find_item((0, prompt_id, prompt, extra_data, execute_outputs))
            running = self.running = Running(item, Pace(self.clock()))
            if not item.plan.is_empty:
                self._set_latest(item)
            if not self._jobs and not self._queue.queue:  # a binding of the last queue may be left
                replicas.bind("")
            if self._thread is None and item.plan.models:
                self._thread = threading.Thread(target=self._plan_forever, name="distorch-lookahead", daemon=True)
                self._thread.start()
        self.wake()
        self.stamper.note_files(prompt, item.plan)
        return running

    def begin_sampling(self) -> None:
        with self.lock:
            self._read_queue()
            self._bind_running(is_between_samplings=True)
            self._announce_queue()

    def _announce_queue(self) -> None:
        """Has a model that is not placed yet planned for the whole queue, instead of again for the second prompt."""
        assert self._latest is not None
        demand = self._describe_demand(self._latest.plan.models)
        is_first = demand.prompts > 1 and not self._machines.home
        wanted = replicas.Demand(demand.prompts, demand.forwards, not demand.has_one_class)
        replicas.expect_queue(wanted if is_first else None, has_queue=demand.prompts > 1)

    def record_step(self, running: Running, sampler: str, value: float, total: float, targets: list[Any]) -> None:
        with self.lock:
            plan = running.item.plan
            self._workflow.samplers[plan.loaders[sampler]] = targets
            running.pace.record_step(self.clock(), sampler, value, total, plan.steps_at_once)
            self._forecast.record_pace(plan, HERE, running.pace)
            if self._window or running.pace.done <= 1:
                self.wake()

    def end(self, running: Running, is_success: bool) -> None:
        with self.lock:
            plan, now = running.item.plan, self.clock()
            if is_success and running.served_at is None:
                self._forecast.record_end(now, plan, HERE, running.pace)
            elif is_success and running.served_at is not None:
                self._forecast.record_after(plan, now - running.served_at)
            self.running = None
            replicas.expect_queue(None)
            if not self._queue.queue or not is_success:
                self.stamper.forget_revisions()
        self.wake()

    def set_parts(self, targets: list[Any]) -> None:
        """Sets the cluster.Target of each text encoder and VAE of the latest prompt."""
        with self.lock:
            self._workflow.parts = targets or self._workflow.parts  # a prompt with results may run no loader

    def report_unsupported(self, note: str) -> None:
        """Reports why this ComfyUI cannot sample ahead, if prompts are queued."""
        with self.lock:
            if self._queue.queue:
                self._report(note)

    def find_job(self, running: Running) -> Job | None:
        with self.lock:
            return self._jobs.get(running.item.plan.key)

    def check_code(self, code: fingerprints.Table, plan: Plan) -> bool:
        """Returns whether a child with these fingerprints computes as ComfyUI does now. If not, no job starts."""
        assert self._catalog is not None
        classes = {node["class_type"] for node in plan.child_prompt.values()}
        obstacle = self._comparer.find_obstacle(code, classes, self._catalog.packs)
        with self.lock:
            if self._code_obstacle and not obstacle:
                self._note = ""
            self._code_obstacle, self._is_compared = obstacle, True
            if obstacle and (self._jobs or self._list_waiting()):
                self._report(f"queued prompts are not sampled ahead: {obstacle}")
                self.held.clear()  # they may be older than the patch
                for job in list(self._jobs.values()):
                    self._drop(job)
        return not obstacle

    def is_worth_waiting(self, job: Job) -> bool:
        """Returns whether the running prompt ends sooner by waiting for its job. The caller holds the lock."""
        now, plan = self.clock(), job.plan
        if job.is_done or self._forecast.is_stalled(now, plan, job.machine, job.pace):
            return False
        entry = schedule.Entry(self._forecast.seconds(plan, HERE), self._forecast.seconds_after(plan), {})
        waited = now - self.running.pace.start if self.running else 0.0
        remaining = self._forecast.remaining(now, plan, job.machine, job.pace)
        return schedule.is_worth_waiting(entry, remaining) and waited <= 2 * entry.seconds_here

    def release(self, running: Running, job: Job, is_used: bool) -> None:
        """Ends the running prompt's job, whether or not its results were used."""
        with self.lock:
            if is_used:
                running.served_at, running.machine = self.clock(), job.machine
            elif not job.is_done and self._forecast.is_stalled(self.clock(), job.plan, job.machine, job.pace):
                self._count_failure(job, "is slower than forecast")
            if not is_used:
                self._reserve_home()
            self._drop(job)
            running.pace = Pace(self.clock())
        self.wake()

    def find_missing_inputs(self, running: Running) -> list[Queued]:
        """Returns the prompts that a PC could start during the running one, if ComfyUI computed their inputs now."""
        with self.lock:
            self._read_queue()
            if not any(item.plan.inputs for item in self._window) or not self._pool.is_ready:
                return []
            before = (1 - schedule.TOLERANCE) * self._first_turn()
            planned = self._schedule(needs_inputs=False).assignments
            items = [self._window[assignment.index] for assignment in planned if assignment.start_in < before]
            return [item for item in items if not self._has_inputs(item.plan)]

    def refuse(self, item: Queued, reason: str) -> None:
        """Leaves a prompt to ComfyUI. An empty reason is not reported."""
        with self.lock:
            item.is_refused = True
            if reason:
                self._report(f"a queued prompt is not sampled ahead: {reason}")

    def status(self) -> dict[str, Any]:
        with self.lock:
            items = [self.running.item] if self.running else []
            is_active = bool(self._jobs or self._list_spare())
            return {"prompts": [self._describe(i) for i in items + self._window if is_active], "note": self._note or self._explain()}

    # The following methods plan. Unless they take the lock, the caller holds it.

    def _set_catalog(self, catalog: Catalog) -> None:
        if self._catalog is not None and self._catalog.packs != catalog.packs:
            self._pool.resize(self.clock(), 0, 0)  # a new child imports the packs in the right order
            self._code_obstacle, self._is_compared, self._note = "", False, ""
        self._catalog, self._items = catalog, {}

    def _set_latest(self, item: Queued) -> None:
        models = item.plan.models
        if self._latest is None or self._latest.plan.kind != item.plan.kind and item not in self._window:
            self._failures, self._note = {}, ""
        new = Workflow(machines=Machines(spare_count=self._machines.spare_count))
        self._workflow = self._workflows[models] = self._workflows.pop(models, new)
        self._workflow.weights = item.plan.weights
        self._workflow.sampler_count = len(set(item.plan.loaders.values()))
        if self._latest is not None and self._latest.plan.models != models and not self._machines.is_loaded:
            self._workflow.samplers, self._workflow.machines = {}, new.machines  # it may be placed again
        if len(self._workflows) > MAX_WORKFLOWS:
            del self._workflows[next(iter(self._workflows))]
        self._latest = item
        if item.plan.key not in self._jobs:
            self._reserve_home()

    def _reserve_home(self) -> None:
        """Cancels the jobs on the PCs with which ComfyUI is about to compute the running prompt."""
        self._own_workflow = self._workflow
        for job in [job for job in self._jobs.values() if job.machine in self._machines.home and not job.results]:
            self._drop(job)

    def _find_machines(self, plan: Plan) -> Machines:
        return self._workflows[plan.models].machines if plan.models in self._workflows else Machines()

    def _list_spare(self) -> set[str]:
        """Returns the PCs that have the models of a prompt in the window, and that ComfyUI does not use itself."""
        return {pc for item in self._window for pc in self._find_machines(item.plan).all_seconds} - {*self._own_workflow.machines.home}

    def _compare_with_child(self) -> None:
        """Prevents jobs whose results would be discarded, if that is due and prompts are queued. It takes the lock."""
        with self.lock:
            code, latest = self._pool.code, self._latest
            if code is None:  # the next child may be equal
                self._code_obstacle, self._is_compared = "", False
        if code is not None and latest is not None and not self._is_compared and self._queue.queue:
            self.check_code(code, latest.plan)

    def _plan_forever(self) -> None:
        timeout, failures = None, 0
        while True:
            self._wake.wait(timeout)
            self._wake.clear()
            try:
                timeout, failures = self._plan(), 0
            except Exception:  # ComfyUI computes every prompt that has no result
                log.exception("distorch: cannot plan the queued prompts")
                timeout, failures = BUSY_SECONDS, failures + 1
                time.sleep(backoff_seconds(failures))

    def _plan(self) -> float | None:
        """Starts and cancels jobs. Returns the seconds until the next call, or None if only an event can need one."""
        is_enabled = self._is_enabled = settings.is_enabled()
        self._compare_with_child()
        with self.lock:
            if self.running is None and self._queue.currently_running:
                return BUSY_SECONDS  # a prompt has left the queue and has not begun, or the reverse
            self._read_queue(is_enabled)
            self._bind_running()
            demands = self._describe_demands()
            needs_survey = is_enabled and bool(self._workflow.samplers or self._pool or self._window)
        found = self._survey.read(self.clock(), demands) if needs_survey else {}
        with self.lock:
            if self.running is None and self._queue.currently_running:
                return BUSY_SECONDS
            self._set_machines(found, demands)
            self._read_queue(is_enabled)
            self._resize_pool()
            self._report_obstacle()
            self._yield_to_running()
            self._bind_running()
            starts = self._choose_starts()
        for item, machine in starts:
            self._start(item, machine)
        with self.lock:
            if self._latest is not None and self._latest.plan.results:
                latest = self._latest
                self._pool.warm_up(self.clock(), lambda: self._make_warm_up(latest))
            if self._pool.is_busy or self._window and self._machines.spare_count:
                return BUSY_SECONDS
            if self._window:  # a PC may join while no event comes, such as during a long step
                return NODES_SECONDS
            return IDLE_SECONDS if self._pool else None

    def _find_item(self, entry: tuple[Any, ...]) -> Queued:
        number, prompt_id, prompt, extra, outputs = entry[:5]
        if id(prompt) not in self._items:
            assert self._catalog is not None
            try:
                plan = graph.make_plan(prompt, outputs, self._catalog.classify)
            except Exception as e:  # a node of another pack may declare anything
                plan = graph.make_empty_plan(f"its nodes cannot be analysed ({e!r})")
            self._items[id(prompt)] = Queued(prompt_id, number, prompt, plan, extra.get("preview_method"))
        return self._items[id(prompt)]

    def _read_queue(self, is_enabled: bool = True) -> None:
        """Updates the window, and drops the jobs and inputs that no prompt needs any more.

        The window ends before a prompt that must load other models. They may need the memory or the PC that a job would use.
        """
        with self._queue.mutex:
            entries = heapq.nsmallest(WINDOW, self._queue.queue, key=lambda entry: entry[:2]) if is_enabled else []
            if self.running is None and self._queue.currently_running:
                return
        items = [self._find_item(entry) for entry in entries]
        current = [self.running.item] if self.running else []
        self._items = {id(item.prompt): item for item in current + items}
        items = [item for item in items if not item.plan.is_empty]
        count = next((i for i, item in enumerate(items) if not self._is_in_window(item.plan)), len(items))
        self._window = items[:count]
        self._has_same_weights = not (items and self._needs_other_weights(items[0].plan))
        active, wanted = ({item.plan.key for item in current + found} for found in (self._window, items))
        for key, job in list(self._jobs.items()):
            if key not in (wanted if job.is_done else active):
                self._drop(job)
        users = [*filter(None, [self._latest]), *items]
        needed = {item.plan.digests[node] for item in users for node in item.plan.inputs}
        self.held = {digest: held for digest, held in self.held.items() if digest in needed}
        if not self._window and not self.running:
            self._logged_note = ""

    def _needs_other_weights(self, plan: Plan) -> bool:
        """Returns whether a prompt replaces weights on all replicas. A hand-written graph gets its LoRAs with each forward."""
        workflow = self._workflows.get(plan.models) or Workflow()
        return any(isinstance(target, RecordedTarget) for target in workflow.targets) and plan.weights != workflow.weights

    def _is_in_window(self, plan: Plan) -> bool:
        if self._needs_other_weights(plan):  # its job and the running prompt would replace each other's plan
            return False
        if self._latest is not None and plan.models == self._latest.plan.models:
            return bool(plan.models)
        return self._machines.is_loaded and self._find_machines(plan).is_loaded

    def _describe_demands(self) -> dict[Models, Demand]:
        """Returns the work of each known workflow that is in use or in the queue."""
        queued, in_use = {item.plan.models for item in self._items.values()}, (self._workflow, self._own_workflow)
        return {models: self._describe_demand(models) for models, w in self._workflows.items() if models in queued or w in in_use}

    def _describe_demand(self, models: Models) -> Demand:
        workflow = self._workflows[models]
        plans = [item.plan for item in self._window if item.plan.models == models and self._is_eligible(item)]
        return Demand(
            models=workflow.targets if len(workflow.samplers) >= workflow.sampler_count else [],
            parts=workflow.parts,
            prompts=len(plans) + (self.running is not None),
            forwards=sum(plan.steps * plan.forwards_per_step for plan in plans),
            has_one_class=any(plan.has_one_class for plan in plans),
        )

    def _set_machines(self, found: dict[Models, Machines], demands: dict[Models, Demand]) -> None:
        """Stores a survey, except for the workflows whose deployments have changed since the demands were described."""
        unknown = Machines(spare_count=max((machines.spare_count for machines in found.values()), default=0))
        for models, workflow in self._workflows.items():
            is_current = models in found and demands[models].models == self._describe_demand(models).models
            before, workflow.machines = workflow.machines, found[models] if is_current else unknown
            if workflow.machines.home or not workflow.machines.spare_count:
                for lost in before.seconds.keys() - workflow.machines.seconds.keys():  # it gets a job as soon as it returns
                    self._failures.pop(lost, None)
                    self._forecast.forget_speed(models, lost)
        seconds = {models: {HERE: w.machines.home_seconds, **w.machines.all_seconds} for models, w in self._workflows.items()}
        self._forecast.set_machines(self.clock(), seconds)

    def _resize_pool(self) -> None:
        """A child needs seconds of CPU time to start, so only a queue starts one. It does not wait for a replica.

        The child of a lost PC stays until the queue ends, because the PC may return.
        """
        machines, has_work = self._machines, any(map(self._is_eligible, self._list_waiting()))
        max_children = max(min(MAX_CHILDREN, machines.spare_count), len(self._pool) if self._window else 0)
        self._pool.resize(self.clock(), min(machines.spare_count, max(1, machines.replica_count)) if has_work else 0, max_children)

    def _report_obstacle(self) -> None:
        machines, waiting = self._machines, self._list_waiting()
        obstacles = [self._code_obstacle or item.plan.obstacle for item in waiting]
        if machines.spare_count and any(obstacles):
            self._report(f"queued prompts are not sampled ahead: {next(filter(None, obstacles))}")
        elif machines.spare_count and (skipped := [item for item in self._items.values() if item.plan.is_empty]):
            self._report(f"a queued prompt is not sampled ahead: {skipped[0].plan.obstacle}")

    def _list_waiting(self) -> list[Queued]:
        """Returns the window without the prompt that an idle ComfyUI is about to begin."""
        return self._window if self.running else self._window[1:]

    def _is_eligible(self, item: Queued) -> bool:
        return bool(item.plan.results and not item.is_refused and not self._code_obstacle)

    def _has_inputs(self, plan: Plan) -> bool:
        return all(plan.digests[node] in self.held for node in plan.inputs)

    def _first_turn(self) -> float:
        if self.running is None:
            return 0.0
        plan, now = self.running.item.plan, self.clock()
        if plan.is_empty and self._latest is not None:  # its duration is unknown
            return self._forecast.seconds(self._latest.plan, HERE)
        if self.running.served_at is not None:
            return max(0.0, self._forecast.seconds_after(plan) - (now - self.running.served_at))
        if job := self._jobs.get(plan.key):
            return self._ready_in(job) + self._forecast.seconds_after(plan)
        return self._forecast.remaining(now, plan, HERE, self.running.pace)

    def _ready_in(self, job: Job) -> float:
        return 0.0 if job.is_done else self._forecast.remaining(self.clock(), job.plan, job.machine, job.pace)

    def _schedule(self, needs_inputs: bool) -> schedule.Schedule:
        now, entries, waiting = self.clock(), [], self._list_waiting()
        free_in = {pc: max(0.0, self._failures.get(pc, (0, now))[1] - now) for pc in self._list_spare()}
        free_in.update((j.machine, self._ready_in(j)) for j in self._jobs.values() if not j.is_done and j.machine in free_in)
        sampled = self._latest.plan.sampler_digests if self._latest else set()
        for item in self._window:
            plan, after = item.plan, self._forecast.seconds_after(item.plan)
            job, shared = self._jobs.get(plan.key), plan.sampler_digests & sampled
            if shared == plan.sampler_digests:  # ComfyUI's cache will have them
                entries.append(schedule.Entry(after, after, {}))
                continue
            is_free = not shared and item in waiting and self._is_eligible(item) and (not needs_inputs or self._has_inputs(plan))
            machines = self._find_machines(plan)
            seconds_on = {pc: self._forecast.seconds(plan, pc) for pc in machines.all_seconds if is_free and pc in free_in}
            ready_in = self._ready_in(job) if job else None
            entries.append(schedule.Entry(self._forecast.seconds(plan, HERE), after, seconds_on, ready_in, machines.home))
            sampled |= plan.sampler_digests
        return schedule.assign(self._first_turn(), entries, free_in)

    def _bind_running(self, is_between_samplings: bool = False) -> None:
        """Keeps ComfyUI's own sampling, encoding and decoding on its PC while the other PCs have jobs to do.

        Otherwise the cluster sends them to any PC that is between two steps. The binding does not change during a
        sampling if a PC has another numerics class, because that could move a row of a batch to another class.
        """
        machines = self._machines
        if machines.other_classes and self.running is not None and not is_between_samplings:
            return
        has_work = any(not job.is_done for job in self._jobs.values()) or (
            self._pool.is_ready and bool(self._schedule(needs_inputs=False).assignments)
        )
        replicas.bind(machines.home[0] if has_work and len(machines.home) == 1 else "", parts=True)

    def _is_blocked(self) -> bool:
        return any(target.is_blocked for target in (*self._workflow.parts, *self._workflow.targets))

    def _yield_to_running(self) -> None:
        """Cancels the jobs that hold up the running prompt, which may need their memory or a new plan."""
        if not self._is_blocked():
            return
        for job in [job for job in self._jobs.values() if not job.is_done and not job.results]:
            if self._ready_in(job) > schedule.BLOCKED_WAIT * self._forecast.seconds(job.plan, HERE):
                self._count_failure(job, "holds memory or a plan that the running prompt needs")
                self._drop(job)

    def _choose_starts(self) -> list[tuple[Queued, str]]:
        """Cancels the jobs that ComfyUI will not wait for, and returns those to start now."""
        if not self._list_spare() or self._is_blocked():
            return []
        planned = self._schedule(needs_inputs=True)
        for job in (self._jobs[self._window[index].plan.key] for index in planned.too_late):
            if not job.results:
                self._drop(job)
        if sum(len(data) for job in self._jobs.values() for data in job.results.values()) >= MAX_RESULT_BYTES:
            return []
        busy = {job.machine for job in self._jobs.values() if not job.is_done}
        starts = [(self._window[a.index], a.machine) for a in planned.assignments if not a.start_in and a.machine not in busy]
        return starts[: self._pool.idle_count]

    def _start(self, item: Queued, machine: str) -> None:
        """Stamps a prompt's inputs and starts its job. It takes the lock."""
        plan = item.plan
        try:
            stamps = self.stamper.stamp(item.prompt, plan, plan.results)
            with self.lock:
                self.held = {key: held for key, held in self.held.items() if held.is_current(stamps)}
                if not self._has_inputs(plan):
                    return
                outputs = {node: self.held[plan.digests[node]].outputs for node in plan.inputs}
            inputs = {n: payload.encode(v, f"the output of {graph.describe_node(item.prompt, n)}") for n, v in outputs.items()}
        except Exception as e:  # the IS_CHANGED of any node may raise
            self.refuse(item, str(e) if isinstance(e, (Unrepeatable, TypeError, payload.TooLarge)) else repr(e))
            self.wake()
            return
        request = self._make_request(item, plan.child_prompt, list(plan.results))
        loaders = {node: plan.digests[node] for node in graph.find_cluster_loaders(plan.child_prompt)}
        request["stamps"] = {node: digest + stamps[digest] for node, digest in loaders.items()}
        with self.lock:
            job = Job(plan, machine, stamps, Pace(self.clock()), self._find_machines(plan).other_classes.get(machine, ""))
            is_wanted = self._latest is not item and machine in self._list_spare()  # a prompt may have begun meanwhile
            if is_wanted and self._pool.start(job, {**request, "machine": machine}, inputs):
                self._jobs[plan.key] = job

    def _make_request(self, item: Queued, prompt: Prompt, targets: list[str]) -> Message:
        assert self._catalog is not None
        return {
            "prompt": prompt,
            "targets": targets,
            "results": targets,
            "modules": self._catalog.find_modules(item.plan.child_prompt),
            "previews": item.previews,
            "machine": "",
            "stamps": {},
            "kind": item.plan.kind,
            "epoch": self._epoch,
        }

    def _make_warm_up(self, item: Queued) -> Message:
        """Returns the request that imports a workflow's nodes and runs the cluster's loaders."""
        loaders = graph.find_cluster_loaders(item.plan.child_prompt)
        return {**self._make_request(item, loaders, list(loaders)), "results": []}

    def _start_child(self) -> Child:
        assert self._catalog is not None
        return Child(settings.describe_comfyui(self._catalog.packs), self._on_message)

    def _on_message(self, child: Child, message: Message, data: bytes) -> None:
        """Handles a child's message. It takes the lock."""
        with self.lock:
            now = self.clock()
            job = self._pool.receive(now, child, message, data)
            if job is not None:
                self._forecast.record_pace(job.plan, job.machine, job.pace)
                if job.is_done:
                    self._finish(now, job)
            self.lock.notify_all()
        if message["type"] in ("ready", "progress", "end", "exit"):
            self.wake()

    def _finish(self, now: float, job: Job) -> None:
        if not job.error:
            self._forecast.record_end(now, job.plan, job.machine, job.pace)
            self._failures.pop(job.machine, None)
            self._note = ""
        elif not job.results:
            self._count_failure(job, f"failed: {job.error}")
            self._drop(job)

    def _count_failure(self, job: Job, outcome: str) -> None:
        """Leaves a job's prompt to ComfyUI. outcome completes the sentence "its job on attic ..."."""
        self.stamper.forget_revisions()  # its model may have been replaced
        count = self._failures.get(job.machine, (0, 0.0))[0] + 1
        self._failures[job.machine] = count, self.clock() + backoff_seconds(count)
        for item in self._items.values():
            item.is_refused |= item.plan.key == job.plan.key
        self._report(f"ComfyUI computes a queued prompt itself, because its job on {job.machine} {outcome}")

    def _drop(self, job: Job) -> None:
        self._pool.cancel(self.clock(), job)
        if self._jobs.get(job.plan.key) is job:
            del self._jobs[job.plan.key]

    def _report(self, note: str) -> None:
        """Shows a line in the sidebar, and logs it once until the queue is empty."""
        self._note = note[0].upper() + note[1:]
        if note != self._logged_note:
            self._logged_note = note
            log.info("distorch: %s", note)

    def _explain(self) -> str:
        """Returns why no PC works on a queued prompt, or "" if there is no queue or a PC does."""
        if self._jobs or not self._queue.queue or self._latest is None or not self._latest.plan.models:
            return ""
        state = reasons.State(
            is_enabled=self._is_enabled,
            has_same_weights=self._has_same_weights,
            has_same_models=bool(self._window),
            has_new_samplers=any(item.plan.sampler_digests - self._latest.plan.sampler_digests for item in self._window),
            has_child=self._pool.is_ready,
            has_inputs=any(self._has_inputs(item.plan) for item in self._window),
            copy_progress=replicas.describe_copies(),
        )
        return reasons.explain(state, self._machines)

    def _describe(self, item: Queued) -> dict[str, Any]:
        plan, job = item.plan, self._jobs.get(item.plan.key)
        machine, state, step, steps = "", "waiting", 0, plan.steps
        if job is not None:
            machine, step, steps = job.machine, job.pace.done, job.pace.count_steps(plan)
            state = "done" if job.is_done else "encoding" if not step else "sampling" if step < steps else "decoding"
        elif self.running is not None and self.running.item is item:
            machine, state = self.running.machine or ", ".join(self._machines.home), "running"
            steps = self.running.pace.count_steps(plan)
            step = steps if self.running.machine else self.running.pace.done
        label = progress.find_prompt(item.prompt, next(iter(plan.loaders), None))[: progress.LABEL_CHARACTERS]
        described = {"id": item.id, "number": item.number, "label": label, "machine": machine, "state": state}
        return {**described, "step": step, "steps": steps}
