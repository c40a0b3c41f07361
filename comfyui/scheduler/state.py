# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""All facts that the core knows, and questions about them. The modules that handle events change it."""

from __future__ import annotations

import dataclasses
import itertools
from collections.abc import Mapping

from ..prompts.gaps import Gaps
from ..prompts.plan import NO_JOB, Cut, JobPlan, Plan, WorkerKind
from . import options
from .actions import Outbox
from .events import Revision
from .gpus import Household, Identity
from .notes import Notes
from .options import Imports, PlanRules, Settings
from .placement import filters, pins, schedule
from .placement.origins import Origins
from .placement.routes import Cause, Engine, Pin
from .placement.routing import Routing
from .placement.switch import Switch
from .queued import EarlierResults, Edit, Held, Queued, Running
from .reasons import Reason
from .records import Records
from .retries import backoffs, failures
from .retries.backoffs import Attempt, Backoffs, Scope
from .retries.proofs import Proofs
from .timing.forecast import HERE, Forecast
from .timing.pace import Loaded
from .workers.job import Job, Purpose
from .workers.pool import IDLE_SECONDS, Pool

WINDOW = 32  # So many queued prompts are considered.


class State:
    def __init__(self) -> None:
        self.now = 0.0
        self.outbox = Outbox()
        self.backoffs = Backoffs(self._read_backoff_clock)

        # The plans of prompts depend on these.
        self.settings = Settings()
        self.imports = Imports()
        self.plan_version = 0
        self.has_outdated_plans = False  # The queue has not been read since plan_version rose.
        self.is_latest_outdated = False  # The latest prompt needs a new plan too.

        # These describe ComfyUI's queue.
        self.turn_changes = 0  # How often a prompt has begun or ended.
        self.queue_length = 0
        self.is_executing = False
        self.running: Running | None = None
        self.suspended: dict[str, Running] = {}  # By id: the other prompts in flight, which keep their jobs.
        self.latest: Queued | None = None  # The running prompt, or the last one, of those with a plan.
        self.last_prompt_end = 0.0
        self.last_use = 0.0  # This is the time of the latest prompt's end, or of the latest use of the page.
        self.has_seemed_last = False  # The latest prompt had waited, and began with no prompt behind it.
        self.has_succeeded = False  # The last prompt has succeeded.
        self.items: list[Queued] = []  # The prompts of the latest reading, with the running one and the guess.
        self.window: list[Queued] = []  # The next prompts that can get a job beside the latest one.
        self.guess: Queued | None = None  # The prompt that Run would queue now, if it could be sampled ahead.
        self.preview: Queued | None = None  # The same, even if it cannot. The tab shows its route.
        self.edit = Edit()
        self.is_instant = False  # The page has queued the latest prompt by itself, in the mode Run (Instant).
        self.own_models = Loaded()  # Those of the latest prompt that ComfyUI has computed itself.
        self.deferred_free: Mapping[str, bool] | None = None  # The flags of a POST /free that waits for the queue.
        self.held: dict[str, Held] = {}  # By the digest of the node. It is replaced, and never changed.
        self.earlier_results: list[EarlierResults] = []  # The oldest is first. See placement/reuse.py.

        # These describe the GPUs.
        self.household = Household()
        self.identities: dict[str, Identity] = {}  # By GPU, as of the latest reading that had it.
        self.unused_gpus: set[str] = set()  # No prompt could use them at the latest tick.
        self.gpus_to_free: set[str] = set()  # They have been switched off, and may still hold models.

        # These describe the children and their jobs.
        self.failures = failures.FailureLog()
        self.pool = Pool(self.outbox, self.backoffs, self.failures)
        self.job_ids = itertools.count(1)
        self.jobs: dict[str, Job] = {}  # Those for prompts, by Plan.key.
        self.tests: list[Job] = []  # The running checks and preloads, and the trials that outlast their sampler.
        self.epoch = 0  # A child drops its cache when this changes.
        self.next_review = 0.0  # See choices.REVIEW_SECONDS.
        self.shortage = ""  # A clause on why no further child can start.
        self.has_yielded_ram = False  # A child has ended for ComfyUI's sake, and no prompt has needed one since.
        self.pinning_children = 0  # See actions.SharePinnedRAM.

        # These are learned from prompts and jobs.
        self.forecast = Forecast()
        self.origins = Origins()
        self.next_origins_save = 0.0
        self.proofs = Proofs()
        self.proven_loaders: set[str] = set()  # The classes of the loaders that a worker has run to their end.
        self.records = Records()
        self.notes = Notes(self.outbox)
        self.routing = Routing()
        self.switch = Switch(self.outbox, self.backoffs)

    def _read_backoff_clock(self) -> float:
        """No backoff expires while the user is away, because a retry would start children that no prompt needs."""
        return self.last_use + IDLE_SECONDS if self.is_user_away else self.now

    # The following methods are about prompts.

    @property
    def revision(self) -> Revision:
        return Revision(self.turn_changes, self.plan_version)

    @property
    def plan_rules(self) -> PlanRules:
        crashed = {str(scope.work): cause.summary for scope, cause in self.backoffs.list_causes(Attempt.PACK).items()}
        return PlanRules(
            version=self.plan_version,
            uses_other_gpus=self.settings.uses_other_gpus,
            permissions=self.settings.permissions,
            imports=dataclasses.replace(self.imports, failed={**self.imports.failed, **crashed}),
            failing_classes=frozenset(cause.summary for cause in self.backoffs.list_causes(Attempt.DATA_NODE).values()),
            gaps={gpu: Gaps(each, self.list_failed_needs(gpu)) for gpu, each in self.proofs.lacking_classes.items()},
        )

    def list_failed_needs(self, gpu: str) -> dict[str, str]:
        """Returns Gaps.failures of a GPU's guest."""
        causes = self.backoffs.list_causes(Attempt.GUEST_NODE).items()
        return {str(scope.work): cause.summary for scope, cause in causes if scope.gpu == gpu}

    def outdate_plans(self, includes_latest: bool = False) -> None:
        """Has the driver plan the queued prompts again. The running prompt keeps its plan."""
        self.plan_version += 1
        self.has_outdated_plans = True
        self.is_latest_outdated |= includes_latest

    @property
    def is_between_turns(self) -> bool:
        """Whether a prompt has left the queue and has not begun, or the reverse."""
        return self.is_executing and self.running is None

    @property
    def is_comfyui_idle(self) -> bool:
        return self.running is None and not self.queue_length and not self.is_executing

    @property
    def is_user_away(self) -> bool:
        return self.running is None and self.now - self.last_use > IDLE_SECONDS

    def list_in_flight(self) -> list[Running]:
        return [*filter(None, [self.running]), *self.suspended.values()]

    def list_waiting(self) -> list[Queued]:
        """Returns the window without the prompt that an idle ComfyUI is about to begin."""
        return self.window if self.running else self.window[1:]

    @property
    def prepares_next(self) -> bool:
        return self.settings.prepares_next or self.is_instant

    def list_open_guess(self) -> list[Queued]:
        """Returns the prompt that Run would queue, unless it is ready."""
        job = self.jobs.get(self.guess.plan.key) if self.guess else None
        return [self.guess] if self.guess and not (job and job.is_done) else []

    def is_paused(self, plan: Plan) -> bool:
        """Returns whether a workflow is in a backoff, because ComfyUI could not use the latest ones."""
        return self.backoffs.is_suspended(backoffs.identify_prediction(plan))

    def is_eligible(self, item: Queued) -> bool:
        """Returns whether some GPU may sample a prompt before its turn."""
        return filters.check_early_start(self, item) is None

    def is_next_seed(self, item: Queued) -> bool:
        """Returns whether an item only stands for the next prompts of its workflow, because it has ended."""
        return item is self.latest and self.running is None

    def find_pin(self, item: Queued) -> pins.Finding:
        finding = self._find_wanted_pin(item)
        pin = finding.pin
        if pin is None or pin.place == HERE or not item.plan.needs_worker:
            return finding
        if pin.engine in (None, Engine.COMFYUI) and self.has_worker(item.plan, pin.place):
            return finding
        cause = str(item.plan.split)
        return pins.Finding(warning=Reason.ORIGIN_REFUSED(cause=cause) if pin.cause is Cause.ORIGIN else cause)

    def _find_wanted_pin(self, item: Queued) -> pins.Finding:
        if not self.settings.uses_other_gpus or not item.plan.movable:
            return pins.Finding()
        choice = pins.find_choice(self.settings, item.plan)
        if choice != options.AUTOMATIC or self.is_next_seed(item):
            return pins.follow_choice(choice, self.household)
        running = self.running
        pending = running.item.plan.sampler_digests if running and running.item is not item else frozenset()
        return pins.follow_origin(item, self.origins, self.household, lambda key: key in self.held or key in pending)

    def follows_pin(self, pin: Pin, plan: Plan, gpu: str) -> bool:
        """Returns whether a job on a GPU gives the image that a pin asks for."""
        if gpu != pin.place or gpu not in self.household.others:
            return False
        return pin.engine in (None, Engine.COMFYUI) and self.has_worker(plan, gpu)

    def may_serve(self, item: Queued, gpu: str) -> bool:
        """Returns whether a GPU may take an eligible prompt now."""
        return filters.check_prompt(self, item, gpu) is None

    def find_home(self, item: Queued) -> str:
        """Returns the GPU that computes a prompt without a job. It is HERE unless its route must lead elsewhere."""
        pin = self.find_pin(item).pin
        home = pin.place if pin else self.routing.homes.get(item.plan.shape, HERE)
        return home if home in self.household.others else HERE

    def has_slow_adoption(self, plan: Plan) -> bool:
        adoption_seconds = self.forecast.adoption_seconds(plan)
        if not adoption_seconds:
            return False
        return self.forecast.seconds(plan, HERE) - adoption_seconds < schedule.MIN_SAVED_SECONDS

    def has_inputs(self, item: Queued) -> bool:
        """Returns False while ComfyUI has yet to compute data that a job needs, or would compute a second time."""
        running = self.running
        if running is not None and not running.is_delegated and not running.pace.done:  # A disabled branch never runs.
            plan = running.item.plan
            pending = {plan.digests[node] for node in plan.shareable} - running.offered
            costly = filter(item.plan.takes_model, item.plan.shareable)
            if not pending.isdisjoint(item.plan.digests[node] for node in costly):
                return False
        return not self.list_missing_inputs(item)

    # The following methods are about GPUs.

    @property
    def follows_gpus(self) -> bool:
        """Whether the tab or a prompt needs the list of GPUs, even without queued work."""
        return self.settings.uses_other_gpus or bool(self.latest and self.latest.plan.movable)

    @property
    def needs_cluster(self) -> bool:
        return bool(self.pool or self.window or self.follows_gpus)

    @property
    def may_need_child(self) -> bool:
        return sum(child.has_process for child in self.pool.children.values()) < len(self.household.others)

    def may_try(self, plan: Plan, gpu: str) -> bool:
        """Returns False if a GPU has no worker for a plan, or its jobs have failed repeatedly in one way."""
        return filters.check_gpu(self, plan, gpu) is None

    def has_engine(self, plan: Plan, gpu: str) -> bool:
        """Returns whether a worker or a split model could compute a plan on a GPU."""
        return filters.check_backends(self, plan, gpu) is None

    def lacks_taker(self, plan: Plan) -> bool:
        """Returns whether only a worker could compute a plan, and no other GPU has one."""
        others = self.household.others
        return bool(others) and plan.needs_worker and not any(self.has_worker(plan, gpu) for gpu in others)

    def explain_no_worker(self, plan: Plan | None, gpu: str) -> str:
        """Returns a clause on why a GPU has no worker for a plan, or "" if it has one. None is any plan."""
        return filters.check_child(self, plan, gpu) or ""

    def explain_direct_backoff(self, plan: Plan | None, gpu: str) -> str:
        """Returns a clause on the failure that suspends a plan's jobs on a GPU, or ""."""
        for_all_plans = self.backoffs.explain(backoffs.identify_direct(None, gpu))
        return for_all_plans or self.backoffs.explain(backoffs.identify_direct(plan, gpu))

    def has_worker(self, plan: Plan | None, gpu: str) -> bool:
        return filters.check_child(self, plan, gpu) is None

    def choose_worker(self, plan: Plan, gpu: str, shares_steps: bool = False) -> WorkerKind:
        """Returns the kind of job that a GPU gets.

        A consenting guest is WITH_PACKS once its classes are known, or if it would otherwise get no job. Proofs of
        another version cover only a consenting guest's job, and a partner's hints should come from this PC.
        """
        listed = self.household.find(gpu)
        kind = listed.worker_kind if listed else WorkerKind.LOCAL
        if kind is not WorkerKind.CONSENTING or gpu in self.proofs.versions or plan.missing_files:
            return kind
        has_job = gpu in plan.pack_jobs and plan.find_job(WorkerKind.WITH_PACKS, gpu) is not None
        is_preferred = has_job and not self.backoffs.is_suspended(backoffs.identify_pack_job(plan, gpu))
        return WorkerKind.WITH_PACKS if is_preferred and not shares_steps or plan.find_job(kind) is None else kind

    def find_job(self, plan: Plan, gpu: str, shares_steps: bool = False) -> JobPlan | None:
        """Returns the nodes that a GPU's worker would run, or None if that worker is refused."""
        return plan.find_job(self.choose_worker(plan, gpu, shares_steps), gpu)

    def cut_job(self, item: Queued, gpu: str, held: Mapping[str, Held]) -> Cut:
        return item.cut(self.find_job(item.plan, gpu) or NO_JOB, held)

    def cut_jobs_with_inputs(self, item: Queued) -> list[Cut]:
        """Returns the other GPUs' possible jobs for a prompt, if they need data that only ComfyUI can compute."""
        plan = item.plan
        if not plan.input_sockets:
            return []
        jobs = [self.find_job(plan, gpu) for gpu in self.household.others if self.has_worker(plan, gpu)]
        return [item.cut(job, self.held) for job in jobs or [plan.find_job()] if job and job.inputs]

    def list_missing_inputs(self, item: Queued) -> list[str]:
        """Returns the nodes that ComfyUI must run before each other GPU could start a prompt."""
        return list(dict.fromkeys(node for cut in self.cut_jobs_with_inputs(item) for node in cut.missing))

    def may_take(self, plan: Plan, gpu: str) -> bool:
        """Returns whether a GPU's worker owns that GPU now, and may try a plan."""
        return filters.check_owner(self, plan, gpu) is None

    def list_spare(self) -> set[str]:
        """Returns the GPUs that their workers own, if a prompt waits or the next image is prepared."""
        return set(self.pool.direct_gpus.intersection(self.household.others)) if self.window or self.guess else set()

    def list_busy(self) -> set[str]:
        return {job.gpu for job in self.list_computing_jobs()}

    def list_idle(self) -> list[str]:
        idle = self.list_spare() - self.list_busy()
        return sorted(gpu for gpu in idle if not self.backoffs.is_suspended(Scope(Attempt.ANY_JOB, gpu)))

    def list_idle_others(self) -> list[str]:
        """Returns the other GPUs without an unfinished job, whichever models they have."""
        busy = self.list_busy()
        return [gpu for gpu in self.household.others if gpu not in busy]

    def needs_idle_warm_up(self, gpu: str) -> bool:
        """Returns whether a GPU should repeat the latest prompt, so that it has the models for the next ones."""
        latest = self.latest
        if (running := self.running) is not None:  # ComfyUI loads its own models first.
            is_due = running.route.cold_gpu == gpu and running.pace.done > 0 and not self.queue_length
        else:
            is_due = self.is_comfyui_idle and self.has_succeeded and not self.is_user_away
        if latest is None or not is_due or not self.settings.samples_ahead:
            return False
        if gpu in self.edit.tried and self.edit.files != latest.plan.files and self.edit.since > self.last_prompt_end:
            return False  # It would evict the models that the user has chosen since.
        if not self.is_eligible(latest) or not self.may_serve(latest, gpu):
            return False
        return self.switch.needs_warm_up(latest.plan, gpu) and gpu not in self.list_busy()

    # The following methods are about jobs.

    def count_failure(self, scope: Scope, failure: failures.Failure) -> None:
        """Counts a failure towards a backoff, and keeps it for the report."""
        self.failures.keep(self.now, scope.gpu, failure)
        self.backoffs.count(scope, failure)

    def list_active_jobs(self) -> list[Job]:
        return [job for job in self.jobs.values() if not job.is_done]

    def list_computing_jobs(self) -> list[Job]:
        """Returns the jobs that occupy their GPUs."""
        return [job for job in self.list_active_jobs() if not job.is_delivering]

    def is_taken(self, job: Job) -> bool:
        """Returns whether a prompt in flight uses a job's results."""
        return any(running.job is job for running in self.list_in_flight())

    def has_job(self, item: Queued | None) -> bool:
        return item is not None and item.plan.key in self.jobs

    def is_guess(self, job: Job) -> bool:
        """Returns whether a job is for the prompt that Run would queue, and that prompt is not queued yet."""
        items = [*self.window, *(running.item for running in self.list_in_flight())]
        return job.purpose is Purpose.GUESS and all(item.plan.key != job.plan.key for item in items)

    def ready_in(self, job: Job) -> float:
        return 0.0 if job.is_done else self.forecast.remaining(self.now, job.plan, job.gpu, job.pace)
