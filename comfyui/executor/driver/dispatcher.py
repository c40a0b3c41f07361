# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""Owns the core, and is the only way to it.

One lock guards the core. It is held only during a step or a query, which do no I/O. These threads take it:

    ComfyUI's execution thread   reports the running prompt, and asks about its job
    the planning thread          reads the settings, the queue and the cluster, and ticks (polling.py)
    the thread of the actions    starts and stops children, and sends them jobs (effects.py)
    the thread of the requests   prepares jobs, and makes the other slow requests to the cluster (effects.py)
    the thread of the estimates  asks the coordinator for its forecasts (effects.py)
    the thread of the cleanup    deletes answers, stores the times and frees GPUs (effects.py)
    each child's threads         report its messages, and store its results (children.py)
    the smoke test's threads     wait for a readiness job, and for an idle ComfyUI (executor/smoke_test.py)
    ComfyUI's web server         reads the tab, from a worker thread
"""

from __future__ import annotations

import logging
import math
import threading
import time
from collections.abc import Callable, Collection, Sequence
from typing import Any, TypeVar

from ...cluster.endpoint import state as endpoint_state
from ...comfy_internals.host import interrupt, progress
from ...scheduler import actions, events
from ...scheduler.gpus import Household
from ...scheduler.queued import Queued
from ...scheduler.records import Record
from ...scheduler.retries import failures
from ...scheduler.scheduler import Scheduler
from ...scheduler.state import State
from ...scheduler.view import overview
from ...workers import settings
from ...workers.checks import Checks
from ...workers.hardware import claims, gpus
from ...workers.planning import input_files, list_file
from ...workers.planning.catalog import Catalog
from ...workers.planning.plans import Entry, Plans
from ...workers.processes import guest_offer
from ...workers.running.guard import logging_errors
from .effects import Effects
from .event_log import EventLog, Segment
from .polling import Poller

log = logging.getLogger("distorch")

T = TypeVar("T")
R = TypeVar("R", bound=actions.Reply)
# The senders of these must not wake each other.
QUESTIONS = (
    events.RouteAsked,
    events.MemoryExhausted,
    events.TurnReached,
    events.GPUChosen,
    events.AnswerMissing,
)
ROUTE_SECONDS = 0.05  # The core is asked for a route this often, unless an event comes first.


class Dispatcher:
    def __init__(self, queue: Any, checks: Checks, clock: Callable[[], float] = time.monotonic) -> None:
        """queue is ComfyUI's PromptQueue."""
        self.queue = queue
        self.checks = checks
        self.clock = clock
        self.claims = claims.Claims(queue)
        self.plans = Plans(input_files.digest)
        self.effects = Effects(
            self.post, self.find_catalog, lambda: self.read_household().gpus, self.read_usage, queue, checks
        )
        self.poller = Poller(self)
        self._scheduler = Scheduler()
        self._event_log = EventLog(self._scheduler)
        self._failed_events: set[type[events.Event]] = set()  # The core has raised an error for these.
        self._lock = threading.Condition()  # It is notified after each step.
        self._first_start = threading.Lock()  # It is acquired once, and never released.

    def start(self) -> None:
        """Starts the threads, or plans again. Call it only after ComfyUI has imported its packs."""
        if self._first_start.acquire(blocking=False):
            self.effects.start()
            self.poller.start()
        self.poller.wake()

    def post(self, event: events.Event) -> list[actions.Reply]:
        """Gives an event to the core, and returns the replies. The other actions are carried out in the background.

        An error in the core does not reach the caller. It ends all jobs, and ComfyUI computes the running prompt.
        """
        replies = []
        with self._lock:
            for action in self._step(event):
                if isinstance(action, actions.Reply):
                    replies.append(action)
                elif isinstance(action, actions.TickSoon):
                    self.poller.wake()
                else:
                    with logging_errors():
                        self.effects.submit(action)
            if not isinstance(event, QUESTIONS):
                self._lock.notify_all()
        return replies

    def _step(self, event: events.Event) -> list[actions.Action]:
        try:
            return self._event_log.step(self.clock(), event)
        except Exception:
            level = logging.DEBUG if type(event) in self._failed_events else logging.ERROR  # It may recur at each tick.
            self._failed_events.add(type(event))
            name = type(event).__name__
            log.log(level, "distorch: the scheduler cannot handle the event %s, and ends its jobs", name, exc_info=True)
            return self._scheduler.recover(event)

    def ask(self, event: events.Event, kind: type[R]) -> R:
        """Posts an event that has one reply."""
        return next(reply for reply in reversed(self.post(event)) if isinstance(reply, kind))

    def decide(self, event: events.Event, max_wait_seconds: float) -> actions.Decision:
        """Posts a question. If the decision is to wait, it returns after the next event or after max_wait_seconds."""
        with self.effects.budget.execution_thread.waiting(), self._lock:
            decision = self.ask(event, actions.Decision)
            if decision.choice is actions.Choice.WAIT:
                self._lock.wait(max_wait_seconds)
        return decision

    def await_route(self, make_question: Callable[[float], events.Event]) -> actions.RouteChosen | actions.Refusal:
        """Repeats a question until its reply is final, or until the user cancels the prompt.

        make_question gets the seconds since the first question.
        """
        start = time.monotonic()
        waited_seconds = 0.0
        while True:
            with self.effects.budget.execution_thread.waiting(), self._lock:
                replies = self.post(make_question(waited_seconds))
                reply = next(each for each in replies if isinstance(each, (actions.RouteChosen, actions.Refusal)))
                if isinstance(reply, actions.Refusal) or reply.is_final:
                    return reply
                self._lock.wait(ROUTE_SECONDS)
            waited_seconds = math.inf if interrupt.is_requested() else time.monotonic() - start

    def query(self, read: Callable[[State], T]) -> T:
        """Returns what a function reads from the core's state. That function must change nothing, and do no I/O."""
        with self._lock:
            self._scheduler.state.now = self.clock()
            return read(self._scheduler.state)

    def explain_gpu_loss(self) -> str:
        """Returns a clause if the only GPU of the running prompt's split model is lost, excluded or stalled, or ""."""
        return self.query(lambda state: state.running.gpu_loss if state.running else "")

    def wait_until(self, condition: Callable[[State], bool]) -> None:
        """Tests a condition after each event. It has the limits of a query."""
        with self._lock:
            self._lock.wait_for(lambda: condition(self._scheduler.state))

    def find_catalog(self) -> Catalog:
        return self.plans.find_catalog(self.query(lambda state: state.plan_rules))

    def read_settings(self) -> None:
        previous = self.query(lambda state: state.settings)
        current = settings.read(previous)
        self.post(events.SettingsRead(current))
        if current.permissions != previous.permissions:
            self.offer_guests()
        self.follow_files()

    def offer_guests(self) -> None:
        """Describes this ComfyUI for its PC's guests.

        On Windows, they import only the packs that the settings allow.
        """
        with logging_errors():
            guest_offer.write(self.find_catalog())

    def follow_files(self) -> None:
        """Outdates the plans if one of their files is no longer on the same PCs."""
        for listed in (endpoint_state.remote_files, endpoint_state.offered_files):
            listed.report_changes(lambda: self.post(events.FilesChanged()))

    def read_queue(self) -> None:
        """Gives the core the present queue, for a question that cannot wait for the planning thread."""
        self.poller.read_queue()
        self.poller.wake()

    def find_item(self, entry: Entry, is_shared: bool | None = None) -> Queued:
        return self.plans.find(entry, self.query(lambda state: state.plan_rules), is_shared)

    def read_usage(self) -> gpus.Usage:
        usage = self.claims.read_usage(self.effects.children.reports.list_unconfirmed())
        guests = self.effects.guests
        return usage._replace(unconfined_guests=guests.unconfined, guest_pcs=guests.list_connected_pcs())

    def read_household(self) -> Household:
        """Asks the cluster for its GPUs now. It raises ClusterError."""
        listed = self.poller.survey.read_gpus_now(dict(settings.read().gpu_choices), self.read_usage())
        return Household(listed, self.checks.list_excluded(listed))

    def vacate_claimed_gpus(self, item: Queued) -> None:
        """Waits briefly until the agent and the children have left the further GPUs that a beginning prompt uses."""
        if self.claims.begin_prompt(item.prompt, item.outputs):
            self.poller.wake()
            claims.vacate(lambda: self.read_household().gpus, self._may_have_job)
            self.claims.note_vacated()
        self.effects.await_freed_gpus()

    def request_free(self, flags: dict[str, bool]) -> bool:
        """Handles a POST /free. Returns whether the cluster's models stay until the queue's end."""
        is_deferred = bool(self.post(events.FreeRequested(flags)))
        if not is_deferred:
            self.claims.forget_latest()
        return is_deferred

    def _may_have_job(self, names: Collection[str]) -> bool:
        """Returns True until the core knows that these GPUs are left out, and their cancelled jobs have ended."""

        def list_in_use(state: State) -> set[str]:
            return {*state.household.others, *(child.job.gpu for child in state.pool.children.values() if child.job)}

        return not self.query(list_in_use).isdisjoint(names)

    def apply_exclusions(self) -> Household:
        """Has the core discard the work of the GPUs that have failed a check. Returns the known GPUs."""
        known = self.query(lambda state: state.household.gpus)
        self.post(events.ExclusionsRead(self.checks.list_excluded(known)))
        return self.query(lambda state: state.household)

    def describe(self) -> dict[str, Any]:
        """Returns the content of the tab."""
        self.start()  # The next answer has the GPUs that have joined or left.
        texts = overview.Texts(self.poller.copies, _find_label)
        content = self.query(lambda state: overview.describe(state, texts))
        household, stored = self.query(lambda state: (state.household, state.settings))
        content["checks"] = self.checks.describe(household, stored.uses_other_gpus)
        content["unknown_entries"] = list_file.list_unknown_entries(stored.permissions.listed)
        return content

    def read_event_log(self) -> Sequence[Segment]:
        with self._lock:
            return self._event_log.list_segments()

    def read_history(self) -> tuple[float, list[Record], list[failures.Entry]]:
        """Returns the clock's time, the records of the recent prompts and the recent failures."""
        return self.query(lambda state: (state.now, list(state.records.recent), list(state.failures.recent)))


def _find_label(item: Queued) -> str:
    return progress.find_prompt(item.prompt, next(iter(item.plan.loaders), None))[: progress.LABEL_CHARACTERS]
