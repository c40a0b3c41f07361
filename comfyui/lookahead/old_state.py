# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""The prompts, PCs and jobs of sampling ahead. It uses no network and starts no thread.

The dispatcher owns the only instance, and holds its lock around every use.
"""

from __future__ import annotations

import dataclasses
import heapq
from collections.abc import Callable
from typing import Any

from ..checking.store import PC
from ..prompts import plan
from ..prompts.plan import Mode, Plan
from . import failures, memory, queued, schedule
from .catalog import Catalog, Imports
from .forecast import HERE, Forecast
from .local import Held
from .machines import Demand, Household, Machines, Models
from .pool import Job, Pool, Purpose
from .queued import Queued, Running
from .records import Records
from .setbacks import Setbacks
from .settings import Settings
from .switch import Switch
from .workflows import Workflows

WINDOW = 32  # queued prompts that are considered
MAX_WARM_UP_SECONDS = 3600.0  # for a PC to copy and load a workflow's files
FREED_BYTES = 512 << 20  # by which a PC's free memory must rise before work that did not fit is tried again


class State:
    def __init__(self, queue: Any, clock: Callable[[], float], start_child: Callable[[], Any]) -> None:
        """queue is ComfyUI's PromptQueue."""
        self.queue, self.clock = queue, clock
        self.running: Running | None = None
        self.held: dict[str, Held] = {}  # by the digest of the node; replaced, never changed
        self.settings = Settings()
        self.catalog = Catalog(self.settings.permissions, Imports())
        self.items: dict[int, Queued] = {}  # by the identity of the prompt's dict, which they keep alive
        self.window: list[Queued] = []  # the next prompts that load no other models than _latest
        self.next: tuple[Any, ...] | None = None  # the prompt that Run would queue now, as an entry of the queue
        self.guess: Queued | None = None  # that prompt, if it could be sampled ahead
        self.has_same_weights = True  # see reasons.Conditions
        self.latest: Queued | None = None  # the running prompt, or the last one, of those with a plan
        self.has_succeeded = False  # the last prompt
        self.jobs: dict[str, Job] = {}  # by Plan.key
        self.household = Household()
        self.workflows, self.switch, self.setbacks = Workflows(), Switch(), Setbacks()
        self.failures = failures.Failures()
        self.records = Records()
        self.caps = memory.Caps()
        self.pool, self.forecast = Pool(start_child, self._skip_pack, self.failures), Forecast()
        self._least_free_bytes: dict[str, int] = {}  # by PC, since its latest failure for lack of memory
        self._known_pcs: dict[str, PC] = {}
        self.shortage = ""  # of memory for a further child

    # The following methods follow the settings and the queue.

    def configure(self, found: Settings) -> None:
        if found == self.settings:
            return
        if found.permissions != self.settings.permissions:
            if self.catalog.imports.skipped:
                self.pool.resize(self.clock(), 0, 0)  # a new child imports the packs in the right order
            self.catalog = Catalog(found.permissions, dataclasses.replace(self.catalog.imports, skipped=()))
        if not found.shares_images:
            self.switch.forget_sharing()
        if not found.uses_other_pcs:
            self.switch.forget_returns()
        self.settings, self.items = found, {}
        self.forget_failures()

    def forget_failures(self) -> None:
        """Allows new attempts at all work that has failed."""
        self.failures.forget_all()
        self.caps.allow_doubling()
        self.pool.end_backoff()
        self.switch.forget_idle_warm_ups()
        for machine in self.household.others:
            self.setbacks.forget_machine(machine)

    def set_imports(self, imports: Imports) -> None:
        if imports != self.catalog.imports:
            self.catalog, self.items = Catalog(self.settings.permissions, imports), {}

    def _skip_pack(self, pack: str, reason: str) -> None:
        self.set_imports(dataclasses.replace(self.catalog.imports, failed={**self.catalog.imports.failed, pack: reason}))

    def find_item(self, entry: tuple[Any, ...]) -> Queued:
        number, prompt_id, prompt, extra, outputs = entry[:5]
        if id(prompt) not in self.items:
            run_on, refused = queued.find_run_on(extra), self.switch.refused_loaders
            mode = Mode.OTHER_PCS if self.settings.uses_other_pcs or run_on else Mode.EXPLICIT
            try:
                found = plan.make_plan(prompt, outputs, self.catalog, mode, refused)
                if found.mode is Mode.OTHER_PCS and not run_on and self.switch.is_shared(found):
                    found = plan.make_plan(prompt, outputs, self.catalog, Mode.SHARED, refused)
            except Exception as e:  # a node of another pack may declare anything
                found = Plan(obstacle=f"its nodes cannot be analysed ({e!r})")
            self.items[id(prompt)] = Queued(prompt_id, number, prompt, found, extra, outputs, is_refused=bool(run_on))
        return self.items[id(prompt)]

    def _plan_again(self) -> None:
        """The running prompt keeps its plan."""
        self.items = {}
        if (item := self.latest) is not None:
            self.latest = self.find_item((item.number, item.id, item.prompt, item.extra_data, item.outputs))

    def set_latest(self, item: Queued) -> None:
        before = self.latest.plan if self.latest else Plan()
        if before.kind != item.plan.kind and item not in self.window:
            self.setbacks.begin_workflow()
        if before.mode is not item.plan.mode:
            self.held = {}
        elif self.latest is not None and self.latest.list_classes() != item.list_classes():
            # A node of this prompt may patch the code that has computed outputs for the later ones.
            self.held = {digest: held for digest, held in self.held.items() if held.inputs is None}
        if item.plan.mode is Mode.OTHER_PCS:
            self.workflows.leave()
        else:
            self.workflows.select(item.plan)
        self.latest = item

    def read_queue(self) -> None:
        """Updates the window, and drops the jobs and data that no prompt needs any more.

        The window ends before a prompt that must load other models. They may need the memory or the PC that a job would use.
        """
        with self.queue.mutex:
            entries = heapq.nsmallest(WINDOW, self.queue.queue, key=lambda entry: entry[:2]) if self.settings.samples_ahead else []
            if self.running is None and self.queue.currently_running:
                return
        items = [self.find_item(entry) for entry in entries]
        guesses = [self.find_item(self.next)] if self.next and self.settings.prepares_next and self.settings.samples_ahead else []
        current = [self.running.item] if self.running else []
        self.items = {id(item.prompt): item for item in current + items + guesses}
        items = [item for item in items if not item.plan.is_empty]
        count = next((i for i, item in enumerate(items) if not self._is_in_window(item.plan)), len(items))
        self.window = items[:count]
        self.guess = next((item for item in guesses if self._is_in_window(item.plan)), None)
        self.has_same_weights = not (items and self.workflows.needs_other_weights(items[0].plan))
        served = [] if self.running and self.running.has_declined_job else current
        active, wanted = ({item.plan.key for item in served + guesses + found} for found in (self.window, items))
        for key, job in list(self.jobs.items()):
            if key not in (wanted if job.is_done else active) and not self._may_continue_alone(job):
                self.drop(job)
        users = [*filter(None, [self.latest if self.running or self._may_get_guess() else None]), *items, *guesses]
        needed = {digest for item in users for digest in item.plan.digests.values()}
        self.held = {digest: held for digest, held in self.held.items() if digest in needed}
        if not self.window and not self.running:
            self.setbacks.end_queue()

    def _may_get_guess(self) -> bool:
        """Returns whether an idle ComfyUI may still need the latest prompt's data for a job."""
        return self.settings.prepares_next or bool(self.jobs) or any(map(self.needs_idle_warm_up, self.household.others))

    def _is_in_window(self, found: Plan) -> bool:
        if self.latest is None or found.is_empty or Mode.OTHER_PCS in (found.mode, self.latest.plan.mode):
            return self.latest is not None and not found.is_empty and found.mode is self.latest.plan.mode
        return self.workflows.can_run_beside_latest(found)

    def _may_continue_alone(self, job: Job) -> bool:
        """A warm-up without a prompt ends with its first step if other work waits, and otherwise runs to its end."""
        if job.purpose is not Purpose.WARM_UP or job.is_done or self.clock() - job.pace.start > MAX_WARM_UP_SECONDS:
            return False
        is_wanted = self.settings.samples_ahead and self.latest is not None and self.latest.plan.models == job.plan.models
        return is_wanted and (job.is_loading or not self.window and self.guess is None)

    def list_waiting(self) -> list[Queued]:
        """Returns the window without the prompt that an idle ComfyUI is about to begin."""
        return self.window if self.running else self.window[1:]

    def list_open_guess(self) -> list[Queued]:
        """Returns the prompt that Run would queue, unless it is ready."""
        job = self.jobs.get(self.guess.plan.key) if self.guess else None
        return [self.guess] if self.guess and not (job and job.is_done) else []

    def is_eligible(self, item: Queued) -> bool:
        stays_local = item.is_refused or self.setbacks.is_paused(item.plan) or self.switch.has_returned(item.plan)
        return bool(item.plan.targets) and not stays_local

    def may_try(self, found: Plan, machine: str) -> bool:
        """Returns False once a plan's jobs have failed repeatedly on a PC in the same way."""
        return not self.failures.is_stopped(failures.identify_work(found, machine))

    def has_slow_replay(self, found: Plan) -> bool:
        after = self.forecast.seconds_after(found)
        return bool(after) and self.forecast.seconds(found, HERE) - after < schedule.MIN_SAVED_SECONDS

    def has_inputs(self, item: Queued) -> bool:
        """Returns False while ComfyUI has yet to compute data that a job needs, or that it would compute a second time."""
        running = self.running
        if running is not None and running.replay is None and not running.pace.done:  # a disabled branch never runs
            own = {running.item.plan.digests[node] for node in running.item.plan.shareable} - running.offered
            if not own.isdisjoint(item.plan.digests[node] for node in item.plan.list_costly()):
                return False
        return not item.plan.inputs or not item.cut(self.held).missing

    def report_obstacle(self) -> None:
        earlier = set(self.latest.plan.digests.values() if self.latest else ())
        waiting = self.list_waiting()
        for item in self.window if self.machines.spare_count else ():
            if item in waiting and self.is_eligible(item):
                for node, reason in item.list_impossible_inputs(self.held, earlier):
                    self.give_up_input(item, node, reason)
            earlier.update(item.plan.digests.values())
        obstructed = [item.plan for item in self.list_waiting() if item.plan.obstacle]
        skipped = [item.plan for item in self.items.values() if item.plan.is_empty and item.plan.obstacle]
        if obstructed and self.machines.spare_count:
            self.setbacks.report(f"queued prompts are not sampled ahead{' whole' if obstructed[0].targets else ''}: {obstructed[0].obstacle}")
        elif skipped and self.queue.queue and (self.machines.spare_count or self.settings.uses_other_pcs):
            self.setbacks.report(f"a queued prompt is not sampled ahead: {skipped[0].obstacle}")

    def consider_sharing(self) -> None:
        """The choice is made between two queues."""
        is_idle = self.running is None and not self.queue.queue
        if self.settings.shares_images and is_idle and self.latest and self.switch.consider_sharing(self.latest.plan, self.forecast):
            self.items = {}

    def give_up_input(self, item: Queued, node: str, reason: str) -> None:
        """Leaves the nodes that need one of a prompt's inputs to ComfyUI."""
        item.unavailable.add(node)
        item.is_refused = item.plan.loaders.keys().isdisjoint(item.cut(self.held).prompt)
        self.records.note_reason(item.id, reason)
        self.setbacks.report(f"a queued prompt is not sampled ahead{'' if item.is_refused else ' whole'}: {reason}")

    # The following methods follow the PCs.

    @property
    def machines(self) -> Machines:
        return self.find_machines(self.latest.plan) if self.latest else Machines()

    def find_machines(self, found: Plan) -> Machines:
        return self.household.machines if found.mode is Mode.OTHER_PCS else self.workflows.find_machines(found)

    def describe_demands(self) -> dict[Models, Demand]:
        """Returns the work of each known workflow that is in use or in the queue."""
        listed, in_use = {item.plan.models for item in self.items.values()}, (self.workflows.latest, self.workflows.own)
        return {models: self.describe_demand(models) for models, w in self.workflows.known.items() if models in listed or w in in_use}

    def describe_demand(self, models: Models) -> Demand:
        items = [*self.window, *filter(None, [self.guess])]
        plans = [item.plan for item in items if item.plan.models == models and self.is_eligible(item)]
        return self.workflows.known[models].describe_demand(plans, self.running is not None)

    def set_machines(self, household: Household, found: dict[Models, Machines], demands: dict[Models, Demand]) -> None:
        """Stores a survey, except for the workflows whose deployments have changed since the demands were described."""
        unknown = Machines(spare_count=max((machines.spare_count for machines in found.values()), default=0))
        for models, workflow in self.workflows.known.items():
            is_current = models in found and demands[models].models == self.describe_demand(models).models
            before, workflow.machines = workflow.machines, found[models] if is_current else unknown
            if workflow.machines.home or not workflow.machines.spare_count:
                for lost in before.seconds.keys() - workflow.machines.seconds.keys():  # it gets a job as soon as it returns
                    self.setbacks.forget_machine(lost)
                    self.forecast.forget_speed(models, lost)
        known = self.workflows.known.items()
        self.forecast.set_machines(self.clock(), {m: {HERE: w.machines.home_seconds, **w.machines.all_seconds} for m, w in known})
        self.household = household
        self._leave_lost_machines()
        self._forget_outdated_failures()

    def _forget_outdated_failures(self) -> None:
        """A PC gets new attempts with another GPU, driver or version, and with clearly more memory if it was full."""
        for pc in self.household.pcs:
            if pc.name in self.household.lost_devices:  # its identity lacks that device until it is opened again
                continue
            free_bytes = self.household.free_bytes.get(pc.name, 0)
            was_full = not self.failures.list_stages(pc.name).isdisjoint(failures.FULL_GPU_STAGES)
            least_bytes = min(free_bytes, self._least_free_bytes.pop(pc.name, free_bytes))
            if self._known_pcs.get(pc.name, pc) != pc or was_full and free_bytes - least_bytes >= FREED_BYTES:
                self.failures.forget_machine(pc.name)
                self.setbacks.forget_machine(pc.name)
            elif was_full:
                self._least_free_bytes[pc.name] = least_bytes
            self._known_pcs[pc.name] = pc

    def _leave_lost_machines(self) -> None:
        """A deployment that only one PC may run would wait for that PC."""
        replay = self.running.replay if self.running else None
        if replay is not None and replay.machine and replay.machine not in self.household.others:
            replay.fail(f"{replay.machine} does not answer, or is paused")
        for job in list(self.jobs.values()):
            if job.plan.mode is Mode.OTHER_PCS and not job.is_done and job.machine not in self.household.others:
                job.has_cluster_error = True
                if cause := self.household.lost_devices.get(job.machine):
                    job.failure = failures.Failure("device", f"{job.machine} cannot use its GPU", cause)
                    self.failures.count(self.clock(), failures.identify_work(job.plan, job.machine), job.failure)
                self.fail(job, "was lost with its PC")
                self.setbacks.forget_machine(job.machine)
                self.switch.forget_idle_warm_up(job.plan, job.machine)
        if not self.jobs and self.switch.forget_refusals(self.household.others):  # new plans would drop all jobs
            self._plan_again()

    def apply_exclusions(self) -> None:
        """Discards the jobs of the PCs that have failed a check, including finished ones."""
        self.household = self.household.apply_exclusions()
        replay = self.running.replay if self.running else None
        if replay is not None and replay.machine in self.household.excluded:
            replay.fail(f"{replay.machine} has failed a check")
        for job in [job for job in self.jobs.values() if job.machine.partition("/")[0] in self.household.excluded]:
            self.drop(job)

    def list_spare(self) -> set[str]:
        """Returns the PCs that have the models of a waiting prompt, and that the running prompt does not use itself."""
        items, replay = [*self.window, *filter(None, [self.guess])], self.running.replay if self.running else None
        used = {*self.workflows.own.machines.home, replay.machine if replay and not replay.is_replaying else ""}
        found = {pc for item in items for pc in self.find_machines(item.plan).all_seconds} - used
        return {pc for pc in found if pc.partition("/")[0] not in self.household.excluded}

    def list_idle(self) -> list[str]:
        busy, now = {job.machine for job in self.jobs.values() if not job.is_done}, self.clock()
        return sorted(pc for pc in self.list_spare() - busy if not self.setbacks.wait_seconds(now, pc))

    def list_idle_others(self) -> list[str]:
        """Returns the other PCs without an unfinished job, whichever models they have."""
        busy = {job.machine for job in self.jobs.values() if not job.is_done}
        return [pc for pc in self.household.others if pc not in busy]

    @property
    def is_comfyui_idle(self) -> bool:
        return self.running is None and not self.queue.queue and not self.queue.currently_running

    def needs_idle_warm_up(self, machine: str) -> bool:
        """Returns whether a PC should repeat the last prompt, so that it has all files for the first queue."""
        latest, is_idle = self.latest, self.running is None and not self.queue.queue and self.settings.samples_ahead
        if latest is None or not is_idle or not self.has_succeeded or not self.is_eligible(latest):
            return False
        if not self.may_try(latest.plan, machine):
            return False
        return self.switch.needs_warm_up(latest.plan, machine) and all(job.is_done or job.machine != machine for job in self.jobs.values())

    # The following methods follow and end jobs.

    def has_job(self, item: Queued | None) -> bool:
        return item is not None and item.plan.key in self.jobs

    def is_guess(self, job: Job) -> bool:
        items = [*self.window, *([self.running.item] if self.running else [])]
        return job.purpose is Purpose.GUESS and all(item.plan.key != job.plan.key for item in items)

    def ready_in(self, job: Job) -> float:
        return 0.0 if job.is_done else self.forecast.remaining(self.clock(), job.plan, job.machine, job.pace)

    def finish(self, job: Job) -> None:
        if not job.error and job.purpose is not Purpose.WARM_UP:  # a warm-up copies and loads models between its steps
            self.forecast.record_end(self.clock(), job.plan, job.machine, job.pace)
        if self._retry_with_more_memory(job):
            return
        if job.has_sampled:
            self.setbacks.forget_machine(job.machine)
            self.failures.forget(failures.identify_work(job.plan, job.machine))
            if job.failure is not None:
                self.failures.keep(self.clock(), job.machine, job.failure)
            if job.error:
                self.setbacks.report(f"a queued prompt is not sampled ahead whole: {job.error}")
        elif self.switch.keep_refused_encoders(job):
            self.setbacks.report(f"ComfyUI encodes this workflow's texts for {job.machine}, because {job.error}")
            self.drop(job)
            self._plan_again()
        else:
            self.count_failure(job)
            outcome = "ended when that PC or the coordinator became unavailable" if job.has_outage else f"ended: {job.error}"
            self.fail(job, outcome, keeps_answers=job.plan.mode is not Mode.OTHER_PCS)

    def count_failure(self, job: Job) -> None:
        """Counts the failure that a job's child has reported. An outage is only kept for the report.

        So is a refused forward of a job that is bound to a replica, because the coordinator adds and removes replicas.
        """
        if job.failure is None:
            return
        has_lost_replica = job.has_cluster_error and job.failure.stage == failures.NODE and not job.plan.moves and bool(job.plan.loaders)
        if has_lost_replica:
            self.failures.keep(self.clock(), job.machine, job.failure)
        elif job.has_outage or job.failure.stage in failures.OUTAGE_STAGES:
            self.failures.keep(self.clock(), job.machine, job.failure)
        else:
            self.failures.count(self.clock(), failures.identify_work(job.plan, job.machine), job.failure)

    def _retry_with_more_memory(self, job: Job) -> bool:
        """Raises the cap of a job that has exceeded it. Returns whether its prompt can get a new job."""
        if job.failure is None or job.failure.stage != failures.CHILD_MEMORY:
            return False
        if not self.caps.double(job.plan.kind):
            self.caps.forget(job.plan.kind)
            return False
        if job.has_sampled or self.running is not None and self.running.job is job:
            return False
        self.failures.keep(self.clock(), job.machine, job.failure)
        self.switch.forget_idle_warm_up(job.plan, job.machine)
        self.drop(job)
        return True

    def give_up(self, job: Job) -> None:
        if not job.is_done and self.forecast.is_stalled(self.clock(), job.plan, job.machine, job.pace):
            self.fail(job, "is slower than forecast")
        self.drop(job)

    def fail(self, job: Job, outcome: str, keeps_answers: bool = False) -> None:
        """Leaves a job's prompt to ComfyUI. outcome completes the sentence "its job on attic ..."."""
        self.setbacks.count_failure(self.clock(), job, outcome)
        for item in self.items.values():
            if item.plan.key == job.plan.key:
                item.is_refused = True
                self.records.note_reason(item.id, f"its job on {job.machine} {outcome}")
        if keeps_answers and job.answers or self.running is not None and self.running.job is job:
            self.pool.cancel(self.clock(), job)  # the replay can use the answers that have arrived
        else:
            self.drop(job)

    def drop(self, job: Job) -> None:
        self.pool.cancel(self.clock(), job)
        job.answers.close()
        if self.jobs.get(job.plan.key) is job:
            del self.jobs[job.plan.key]
