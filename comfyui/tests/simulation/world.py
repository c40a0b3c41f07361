# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""Plays the driver, ComfyUI and the children for the core. Each is a generator that yields the seconds that it takes."""

import collections
import heapq
import itertools
import math
import time

from comfyui.lookahead.core import actions, events, gpus
from comfyui.lookahead.core.job import Purpose
from comfyui.lookahead.core.options import Settings
from comfyui.lookahead.core.queued import Queued
from comfyui.lookahead.core.scheduler import Scheduler
from comfyui.prompts.plan import Mode, Plan

SAMPLER = "sampler"
MESSAGE_SECONDS = 0.002  # For a thread to wake, or a message to arrive.
CHILD_START_SECONDS = 15.0
DETECTION_SECONDS = 5.0  # For the cluster to notice a lost PC.
MIN_TICK_SECONDS = 1.0  # Between two ticks without an event. The product ticks more often, which can only help it.
POLL_SECONDS = 0.25  # Between two questions of a prompt that waits for its job.
PAUSE_SECONDS = 120.0  # Between two queues.
MAX_QUEUE_SECONDS = 1e5


def make_item(prompt):
    model = prompt.model
    plan = Plan(
        mode=Mode.OTHER_PCS,
        digests={SAMPLER: prompt.id},
        sampled=frozenset({SAMPLER}),
        loaders={SAMPLER: frozenset({"loader"})},
        files=frozenset({model.name}),
        shape=model.name,
        steps=model.steps,
        child_prompt={SAMPLER: {"class_type": "KSampler", "inputs": {}}},
        targets=(SAMPLER,),
        key=prompt.id,
    )
    return Queued(prompt.id, 0, dict(plan.child_prompt), plan, {"prompt": prompt})


class World:
    def __init__(self, household, stored_times=None):
        self.household = household
        self.scheduler = Scheduler()
        self.now = 0.0
        self.actions = []  # All that the core has returned.
        self.places = {}  # By the id of a finished prompt: the GPU that has sampled it, or "" for ComfyUI's.
        self.loads = collections.Counter()  # By GPU.
        self.stored_times = stored_times
        self.core_seconds = 0.0  # Of CPU time.
        self.event_count = 0
        self._gpus = {gpu.name: gpu for gpu in household.gpus[1:]}
        self._processes = []
        self._order = itertools.count()
        self._tick_at = math.inf
        self._queue = collections.deque()
        self._unsent = collections.deque()  # The prompts that the client still has.
        self._queue_start = -math.inf
        self._is_executing = False
        self._has_lost_forwards = False
        self._loaded = {}  # By GPU.
        self._copied_at = {}  # By GPU and model.
        self._cancelled = set()
        self._job_ends = {}
        if stored_times is not None:
            self.post(events.TimesRead(stored_times, "own"))
        self.post(events.SettingsRead(Settings(uses_other_gpus=True)))
        self._tick_soon()
        self.wait(PAUSE_SECONDS)

    def run(self):
        """Returns the seconds of each of the household's queues."""
        durations = []
        for queue in self.household.queues:
            durations.append(self.run_queue(queue))
            self.wait(PAUSE_SECONDS)
        return durations

    def run_queue(self, prompts, max_seconds=MAX_QUEUE_SECONDS):
        self._queue_start = self.now
        self._unsent.extend(map(make_item, prompts))
        self._send_prompts(self.household.max_waiting + 1)
        self._spawn(self._run_comfyui())
        self._advance(self.now + max_seconds, lambda: not self._queue and not self._is_executing)
        seconds = self.now - self._queue_start
        self._queue_start = -math.inf
        return seconds

    def wait(self, seconds):
        end = self.now + seconds
        self._advance(end, lambda: False)
        self.now = end

    def post(self, event):
        """Returns the replies."""
        began = time.process_time()
        chosen = self.scheduler.step(self.now, event)
        self.core_seconds += time.process_time() - began
        self.event_count += 1
        self.actions += chosen
        for action in chosen:
            self._carry_out(action)
        return [action for action in chosen if isinstance(action, actions.Reply)]

    # The following methods are the clock and the driver.

    def _spawn(self, process, delay=0.0):
        heapq.heappush(self._processes, (self.now + delay, next(self._order), process))

    def _advance(self, end, is_done):
        while not is_done():
            next_start = self._processes[0][0] if self._processes else math.inf
            if min(next_start, self._tick_at) > end:
                return
            if self._tick_at < next_start:
                self.now = self._tick_at
                self._tick()
                continue
            self.now, _, process = heapq.heappop(self._processes)
            if (seconds := next(process, None)) is not None:
                self._spawn(process, seconds)

    def _post_later(self, seconds, event):
        def process():
            yield seconds
            self.post(event)

        self._spawn(process())

    def _tick_soon(self):
        self._tick_at = min(self._tick_at, self.now + MESSAGE_SECONDS)

    def _tick(self):
        self._tick_at = math.inf
        state = self.scheduler.state
        self.post(events.ClusterRead(gpus.Household(tuple(map(self._describe_gpu, self._gpus.values())))))
        self.post(events.QueueRead(state.revision, list(self._queue), len(self._queue), self._is_executing))
        statuses = dict.fromkeys(state.pool.children, events.ChildStatus(awaits_cluster=True))
        shortage = "its RAM is full" if len(state.pool) >= self.household.max_children else ""
        for reply in self.post(events.Tick(statuses, ram_shortage=shortage)):
            if isinstance(reply, actions.TickAfter) and reply.seconds is not None:
                self._tick_at = min(self._tick_at, self.now + max(MIN_TICK_SECONDS, reply.seconds))

    def _describe_gpu(self, gpu):
        elapsed = self.now - self._queue_start
        outage = gpu.find_outage(elapsed)
        is_absent = outage is not None and (outage.is_pause or elapsed > outage.start + DETECTION_SECONDS)
        return gpus.GPU(gpu.name, gpus.Identity(gpu.name, gpu.name, "", ""), absence="it is away" if is_absent else "")

    def _carry_out(self, action):
        if isinstance(action, actions.TickSoon):
            self._tick_soon()
        elif isinstance(action, actions.StartChild):
            self._post_later(CHILD_START_SECONDS, events.ChildReady(action.child))
        elif isinstance(action, actions.PrepareJob):
            self._post_later(MESSAGE_SECONDS, events.JobPrepared(action.job.id))
        elif isinstance(action, actions.SendJob):
            self._spawn(self._run_job(action.job))
        elif isinstance(action, actions.CancelJob):
            self._cancelled.add(action.job.id)
            self._post_later(MESSAGE_SECONDS, events.JobEnded(action.job.id))
        elif isinstance(action, actions.FailForwards):
            self._has_lost_forwards = True
        elif isinstance(action, actions.SaveTimes):
            self.stored_times = action.times

    # The following methods are the children with their GPUs.

    def _run_job(self, job):
        gpu = self._gpus[job.gpu]
        if job.purpose is Purpose.READINESS:
            yield 1.0
            self.post(events.JobEnded(job.id))
            return
        for seconds, event in self._list_job_phases(job, gpu):
            self._job_ends[job.id] = self.now + seconds
            yield seconds
            if job.id in self._cancelled:
                return
            while gpu.find_outage(self.now - self._queue_start):
                yield 1.0
                if job.id in self._cancelled:
                    return
            self.post(event)

    def _list_job_phases(self, job, gpu):
        prompt = job.item.extra_data["prompt"]
        model = prompt.model
        work = self.household.time_work(gpu, prompt)
        steps = list(work.step_seconds)
        if self._loaded.get(gpu.name) != model:
            copied_at = self._copied_at.setdefault((gpu.name, model), self.now + model.copy_seconds)
            self._loaded[gpu.name] = None
            yield max(0.0, copied_at - self.now) + model.load_seconds, events.JobActive(job.id)
            self._loaded[gpu.name] = model
            self.loads[gpu.name] += 1
            steps[min(1, len(steps) - 1)] += self.household.slow_step_seconds
        steps[0] += work.head_seconds
        for done, seconds in enumerate(steps, 1):
            yield seconds, events.JobStepped(job.id, SAMPLER, done, len(steps))
        yield work.tail_seconds, events.JobEnded(job.id)

    # The following methods are ComfyUI and its client.

    def _send_prompts(self, max_queued):
        while self._unsent and len(self._queue) < max_queued:
            self._queue.append(self._unsent.popleft())
        self._tick_soon()

    def _run_comfyui(self):
        while self._queue:
            item = self._queue.popleft()
            self._is_executing = True
            self._has_lost_forwards = False
            self.post(events.PromptBegan(item, len(self._queue)))
            end = yield from self._run_turn(item)
            self.post(events.PromptEnded(waiting_ids={other.id for other in self._queue}, **end))
            self._send_prompts(self.household.max_waiting + 1)
        self._is_executing = False

    def _wait_for_job(self, job):
        """ComfyUI wakes at a job's next message."""
        until_message = self._job_ends.get(job.id, self.now) - self.now
        return POLL_SECONDS if until_message < 0 else min(POLL_SECONDS, until_message + MESSAGE_SECONDS)

    def _run_turn(self, item):
        """Returns the fields of its PromptEnded."""
        while (decision := self.post(events.TurnReached())[0]).choice is actions.Choice.WAIT:
            yield self._wait_for_job(decision.job)
        job = decision.job
        if job is None:
            self.post(events.TurnPlaced())
            yield from self._compute(item, reports_steps=True)
            return {}
        self.post(events.TurnPlaced(job, job.gpu, is_delegated=True))
        began = self.now
        while not job.has_sampled:
            if self._has_lost_forwards or self.post(events.AnswerMissing(self.now - began))[0].choice is not actions.Choice.WAIT:
                self.post(events.JobAbandoned(is_wrong=False))
                yield from self._compute(item, reports_steps=False)
                return {"fallback_reason": "its job did not answer in time", "has_hits": True}
            yield self._wait_for_job(job)
        waited_seconds = self.now - began
        yield self.household.replay_seconds
        self.places[item.id] = job.gpu
        return {"has_hits": True, "is_substituted": True, "waited_seconds": waited_seconds}

    def _compute(self, item, reports_steps):
        prompt = item.extra_data["prompt"]
        gpu = self.household.gpus[0]
        work = self.household.time_work(gpu, prompt)
        if self._loaded.get(gpu.name) != prompt.model:
            self._loaded[gpu.name] = prompt.model
            self.loads[gpu.name] += 1
            yield prompt.model.load_seconds
        yield work.head_seconds
        for done, seconds in enumerate(work.step_seconds, 1):
            yield seconds
            if reports_steps:
                self.post(events.StepMade(SAMPLER, done, len(work.step_seconds)))
        yield work.tail_seconds
        self.places[item.id] = ""
