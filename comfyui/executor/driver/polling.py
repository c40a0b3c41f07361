# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""The planning thread. It reads the settings, the queue and the cluster, and then has the core plan."""

from __future__ import annotations

import heapq
import logging
import threading
import time
from collections.abc import Iterable
from typing import TYPE_CHECKING, Any

from ...gain import baselines
from ...prompts import graph
from ...scheduler import actions, events
from ...scheduler.gpus import Household
from ...scheduler.retries.backoffs import QUICK_RETRY
from ...scheduler.state import WINDOW, State
from ...scheduler.view.activities import Copy
from ...scheduler.workers import planning
from ...workers import settings
from ...workers.hardware import memory, survey
from ...workers.job_data import readiness_job, weight_copies
from ...workers.planning.plans import Entry
from . import stored_origins, stored_times
from .copies import Copies

if TYPE_CHECKING:
    from .dispatcher import Dispatcher

log = logging.getLogger("distorch")

MAX_LOADING_SECONDS = 45.0  # A longer time without a step is probably other work, such as a preprocessor's.


class Poller:
    def __init__(self, dispatcher: Dispatcher) -> None:
        self.survey = survey.Survey()
        self._dispatcher = dispatcher
        self._guess: Entry | None = None
        self._copies = Copies()
        self._wake = threading.Event()
        self._has_read_times = False

    @property
    def copies(self) -> tuple[Copy, ...]:
        return self._copies.progress

    def start(self) -> None:
        threading.Thread(target=self._plan_forever, name="distorch-lookahead", daemon=True).start()

    def wake(self) -> None:
        """Any thread may call it. It never blocks."""
        self._wake.set()

    def expect(self, guess: Entry | None) -> None:
        """Sets the validated prompt that Run would queue now. Any thread may call it. It never blocks."""
        self._guess = guess
        self.wake()

    def _plan_forever(self) -> None:
        timeout = None
        failure_count = 0
        while True:
            self._wake.wait(timeout)
            self._wake.clear()
            try:
                timeout = self.plan()
                failure_count = 0
            except Exception:  # ComfyUI computes every prompt that has no job.
                log.exception("distorch: cannot plan the queued prompts")
                timeout = planning.BUSY_SECONDS
                failure_count += 1
                if failure_count > 1:  # No child or job starts without a tick.
                    self._dispatcher.post(events.DriverFailed())
                time.sleep(QUICK_RETRY.find_seconds(failure_count, failure_count))

    def plan(self) -> float | None:
        """Returns the seconds until the next call, or None if only an event can make one necessary."""
        dispatcher = self._dispatcher
        if not self._has_read_times:
            self._has_read_times = True
            dispatcher.post(events.TimesRead(stored_times.read(), graph.digest(baselines.describe_setup())))
            dispatcher.post(events.OriginsRead(stored_origins.read()))
        dispatcher.effects.children.reports.set_loading(dispatcher.query(_is_loading))
        dispatcher.read_settings()
        self.read_queue()
        household = self._read_cluster()
        self.read_queue()  # The cluster may have taken seconds to answer.
        timeout = None
        for reply in dispatcher.post(self._make_tick(household)):
            if isinstance(reply, actions.FollowCopies):
                self._copies.follow(dispatcher.clock(), reply.loading)
            elif isinstance(reply, actions.TickAfter):
                timeout = reply.seconds
        if not dispatcher.query(lambda state: state.held):
            dispatcher.effects.preparer.forget_payloads()
        return timeout

    def read_queue(self) -> None:
        """Any thread may call it. Another one must then call wake, because its reading may overtake a newer one."""
        dispatcher = self._dispatcher
        revision, rules, outdated = dispatcher.query(
            lambda state: (state.revision, state.plan_rules, _find_outdated(state))
        )
        with dispatcher.queue.mutex:
            waiting = _list_users_entries(dispatcher.queue.queue)
            taken = len(_list_users_entries(dispatcher.queue.currently_running.values()))
        first_entries = heapq.nsmallest(WINDOW, waiting, key=lambda entry: entry[:2])
        samples_ahead = dispatcher.query(lambda state: state.settings.samples_ahead)
        prompts = [dispatcher.plans.find(Entry(*entry[:5]), rules) for entry in first_entries if samples_ahead]
        guess, latest = (dispatcher.plans.find(entry, rules) if entry else None for entry in (self._guess, outdated))
        dispatcher.post(events.QueueRead(revision, prompts, len(waiting), taken, guess, latest))

    def _read_cluster(self) -> Household:
        dispatcher = self._dispatcher
        if dispatcher.query(lambda state: state.needs_cluster):
            self.survey.read_nodes(dispatcher.clock())
        self._update_gpus()  # A prompt may have claimed a GPU during the requests.
        household = Household(self.survey.gpus, dispatcher.checks.list_excluded(self.survey.gpus), self.survey.nodes)
        dispatcher.post(events.ClusterRead(household))
        return household

    def _update_gpus(self) -> None:
        choices = self._dispatcher.query(lambda state: dict(state.settings.gpu_choices))
        self.survey.update_gpus(choices, self._dispatcher.read_usage())

    def _make_tick(self, household: Household) -> events.Tick:
        dispatcher = self._dispatcher
        may_need_child = dispatcher.query(lambda state: state.may_need_child)
        reference, ended_checks = dispatcher.query(lambda state: (state.proofs.reference, state.proofs.ended_checks))
        allows_jobs = dispatcher.query(lambda state: state.settings.allows_direct_jobs)
        with_workers = [gpu.name for gpu in household.usable if gpu.takes_direct_jobs and allows_jobs]
        unchecked = dispatcher.checks.list_unchecked(household, with_workers, reference)
        has_direct_child = dispatcher.query(lambda state: bool(state.pool.list_direct()))
        needs_ram = may_need_child or has_direct_child
        return events.Tick(
            children=dispatcher.effects.read_statuses(),
            unchecked=events.Unchecked(reference, unchecked, ended_checks) if reference else None,
            ram_shortage=dispatcher.effects.budget.find_ram_shortage() if may_need_child else "",
            is_ram_low=has_direct_child and weight_copies.measure_spare_ram() < 0,
            is_ram_exhausted=needs_ram and memory.measure_available_ram() < memory.SPARE_RAM_BYTES,
            needs_built_in_check=dispatcher.effects.needs_built_in_check,
            has_cache=settings.has_cache(),
            starting_guests=dispatcher.effects.guests.count_start_messages(),
        )


def _is_loading(state: State) -> bool:
    running = state.running
    return running is not None and running.loads_own_files and state.now - running.pace.start < MAX_LOADING_SECONDS


def _list_users_entries(entries: Iterable[Any]) -> list[Any]:
    """Omits the smoke test's prompts, for which the core would cancel the checks of other GPUs."""
    return [entry for entry in entries if not str(entry[1]).startswith(readiness_job.TEST_PREFIX)]


def _find_outdated(state: State) -> Entry | None:
    """Returns the latest prompt if it needs a new plan."""
    item = state.latest
    if item is None or not state.is_latest_outdated:
        return None
    return Entry(item.number, item.id, item.prompt, item.extra_data, item.outputs)
