# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""The clock and the driver of a simulated household.

Each process is a generator that yields the seconds that it takes.
"""

import collections
import functools
import heapq
import itertools
import math
import random

from comfyui.scheduler import actions, events, gpus
from comfyui.scheduler.placement.origins import StoredOrigins
from comfyui.scheduler.scheduler import Scheduler
from comfyui.scheduler.state import WINDOW
from comfyui.scheduler.timing.estimates import TOGETHER, Estimate, Estimates
from comfyui.scheduler.timing.forecast import HERE, forecast_shared_speedup
from comfyui.scheduler.timing.times import StoredTimes
from comfyui.scheduler.view import overview

from . import user
from .children import AGENT, MESSAGE_SECONDS, Children
from .executor import SHARING_SECONDS, Executor
from .household import PAUSE_SECONDS, Outage
from .invariants import Invariants, Violation
from .workflows import Plans, find_prompt

DETECTION_SECONDS = 5.0  # For the cluster to notice a lost PC.
ESTIMATE_SECONDS = 0.05
MIN_TICK_SECONDS = 1.0  # Between two ticks without an event. The product ticks more often, which can only help it.
QUIET_SHARE = 0.05  # The same, as a share of the time without news. It saves CPU time while a child hangs.
MAX_QUEUE_SECONDS = 20_000.0  # Only a queue that hangs reaches it.
REST_SECONDS = 7200.0  # After this time without a prompt, no job and no child may be left.
MAX_EVENTS_AT_ONCE = 1000  # Within one second. More mean that the core and the driver wake each other without end.
REPEATED = (events.SettingsRead, events.ClusterRead, events.QueueRead, events.Tick)
REPEATED += (events.TurnReached, events.GPUChosen, events.AnswerMissing)


def _describe_gpu(name, is_local, is_absent, has_agents_model, equals_own, slot_rate):
    return gpus.GPU(
        name,
        gpus.Identity(name, name, "", ""),
        absence="it is away" if is_absent else "",
        key=f"key of {name}",
        device="cuda:0",
        equals_own=equals_own,
        is_local=is_local,
        memory_bytes=12 << 30,
        free_bytes=(4 if has_agents_model else 12) << 30,
        slot_rate=slot_rate,
        uuid=name if is_local else "",
        accepts_guests=not is_local,
    )


@functools.lru_cache(maxsize=1)
def _describe_household(listed, excluded, nodes):
    """Most ticks read the same GPUs as the one before."""
    return gpus.Household(tuple(itertools.starmap(_describe_gpu, listed)), excluded, nodes)


class World:
    def __init__(self, household, stored_times=None):
        self.household = household
        self.settings = household.settings
        self.scheduler = Scheduler()
        self.invariants = Invariants()
        self.children = Children(self)
        self.executor = Executor(self)
        self.now = 0.0
        self.actions = []  # All that the core has returned.
        self.sent = collections.Counter()  # The number of events, by their class.
        self.stored_times = stored_times or StoredTimes({}, {})
        self.queue = collections.deque()  # The prompts that wait in ComfyUI.
        self.guess = None  # The prompt that Run would queue.
        self.excluded = ()  # The GPUs that have failed a check.
        self.checked = set()  # The GPU and the model of each check that has ended.
        self.faults = random.Random(f"faults {household.seed}")
        self.loads = collections.Counter()  # By GPU.
        self.loaded = {}  # By GPU: the process that holds a model there, and that model.
        self._copied_at = {}  # By GPU and model.
        self._read_at = {}  # By model: the time at which the file cache of ComfyUI's PC has its file.
        # The coordinator knows only these.
        self._rated_slowdowns = {gpu.name: gpu.slowdown * household.forecast_error for gpu in household.gpus}
        self._plans = Plans()
        self._processes = []
        self._order = itertools.count()
        self._tick_at = math.inf
        self._unsent = collections.deque()  # The prompts that the client still has.
        self._queue_start = -math.inf
        self._last_news = 0.0  # The time of the latest event that is not a repeated reading or question.
        self._fault_counts = collections.Counter()
        self._burst = (0, 0)  # A second, and the number of its events.
        self.post(events.TimesRead(self.stored_times, "own"))
        self.post(events.OriginsRead(StoredOrigins("salt", {})))
        self.tick_soon()
        self.wait(PAUSE_SECONDS)

    @property
    def places(self):
        """By the id of a finished prompt: the GPU that has sampled it, HERE or TOGETHER. None if it has failed."""
        return self.executor.places

    def run(self):
        """Returns the seconds of each of the household's queues."""
        durations = []
        for queue, pause in itertools.zip_longest(
            self.household.queues, self.household.pauses, fillvalue=PAUSE_SECONDS
        ):
            durations.append(self.run_queue(queue))
            self.wait(pause)
        return durations

    def run_queue(self, prompts, stop_seconds=None):
        """Returns the queue's seconds. With stop_seconds, it returns then and leaves the rest of the queue."""
        self._queue_start = self.now
        self._unsent.extend(prompts)
        self.post(events.UserPresent())
        if len(prompts) <= self.household.max_waiting:
            self.post(events.QueueAnnounced(len(prompts)))
        self.guess = prompts[-1]._replace(id="", seed=f"after {prompts[-1].id}", run_on="")
        self.send_prompts()
        self.spawn(self.executor.run())
        if self.household.fault_rate:
            self.spawn(user.click(self))
        end = self.now + (stop_seconds or MAX_QUEUE_SECONDS)
        self._advance(end, lambda: not self.queue and not self.executor.is_executing)
        if self.executor.is_executing and not stop_seconds:
            raise Violation(f"a prompt hangs at {self.now:.0f} s: {self.actions[-1]}")
        seconds = self.now - self._queue_start
        self._queue_start = -math.inf
        return seconds

    def wait(self, seconds):
        end = self.now + seconds
        self._advance(end, lambda: False)
        self.now = end

    def rest(self):
        """Closes the page, waits, and requires the core to have released all jobs and children."""
        self.guess = None
        self.household.fault_rate = 0.0
        self.tick_soon()
        self.wait(REST_SECONDS)
        self.invariants.check_rest()

    def post(self, event):
        """Returns the replies."""
        second, count = self._burst
        self._burst = int(self.now), count + 1 if int(self.now) == second else 0
        if count > MAX_EVENTS_AT_ONCE + 100 * len(self.household.gpus):
            raise Violation(f"the events do not end at {self.now:.0f} s: {event}")
        chosen = self.scheduler.step(self.now, event)
        self.sent[type(event)] += 1
        if not isinstance(event, REPEATED):
            self._last_news = self.now
        self.actions += chosen
        self.invariants.check(self.now, event, chosen)
        for action in chosen:
            self._carry_out(action)
        return [action for action in chosen if isinstance(action, actions.Reply)]

    def draw_fault(self, *names):
        """Usually returns "". Otherwise it returns one of the names that have occurred least often."""
        if self.faults.random() >= self.household.fault_rate * len(names) ** 0.5:
            return ""
        name = min(self.faults.sample(names, len(names)), key=self._fault_counts.__getitem__)
        self._fault_counts[name] += 1
        return name

    # The following methods are the clock.

    def spawn(self, process, delay=0.0):
        heapq.heappush(self._processes, (self.now + delay, next(self._order), process))

    def post_later(self, seconds, event):
        def process():
            yield seconds
            self.post(event)

        self.spawn(process())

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
                self.spawn(process, seconds)

    # The following methods are the hardware.

    def find_gpu(self, name):
        return next(gpu for gpu in self.household.gpus if gpu.name == name)

    def is_down(self, gpu):
        return gpu.find_outage(self.now - self._queue_start) is not None

    def is_reported_lost(self, gpu):
        """Returns whether the coordinator knows of a GPU's outage."""
        elapsed = self.now - self._queue_start
        outage = gpu.find_outage(elapsed)
        return outage is not None and (outage.is_pause or elapsed > outage.start + DETECTION_SECONDS)

    def freeze(self, gpu):
        """Stops the process that computes on a GPU. To the cluster, a frozen agent is a lost PC."""
        if self.settings.allows_direct_jobs:
            self.children.freeze(gpu)
        else:
            gpu.outages = (Outage(self.now - self._queue_start, math.inf),)

    def begin_load(self, gpu, process, model):
        """Returns the seconds until a process has a model on a GPU. end_load must follow."""
        if self.loaded.get(gpu.name) == (process, model):
            return 0.0
        self.loaded.pop(gpu.name, None)
        self._copied_at.setdefault((gpu.name, model), self.now + model.copy_seconds)
        if not gpu.is_local:
            return self._find_copy_seconds(gpu, model) + model.load_seconds
        read_at = self._read_at.setdefault(model, self.now + model.read_seconds)
        return max(0.0, read_at - self.now) + model.load_seconds - model.read_seconds

    def end_load(self, gpu, process, model):
        self.loads[gpu.name] += self.loaded.get(gpu.name) != (process, model)
        self.loaded[gpu.name] = process, model

    def unload(self, process, gpu=None):
        self.loaded = {
            name: held for name, held in self.loaded.items() if held[0] != process or gpu not in (None, name)
        }

    def _find_copy_seconds(self, gpu, model):
        copied_at = self._copied_at.get((gpu.name, model), self.now + model.copy_seconds)
        return 0.0 if gpu.is_local else max(0.0, copied_at - self.now)

    # The following methods are the driver.

    def send_prompts(self):
        while self._unsent and len(self.queue) <= self.household.max_waiting:
            self.queue.append(self._unsent.popleft())
        self.tick_soon()

    def find_item(self, prompt, is_shared=None):
        return self._plans.find(prompt, self.scheduler.state, is_shared)

    def read_queue(self):
        state = self.scheduler.state
        items = [self.find_item(prompt) for prompt in itertools.islice(self.queue, WINDOW)]
        guess = self.guess and self.find_item(self.guess)
        latest = self.find_item(find_prompt(state.latest)) if state.latest and state.is_latest_outdated else None
        taken = int(self.executor.is_executing)
        self.post(events.QueueRead(state.revision, items, len(self.queue), taken, guess, latest))

    def list_unchecked(self, item):
        model = find_prompt(item).model
        return frozenset(gpu.name for gpu in self.household.gpus[1:] if (gpu.name, model) not in self.checked)

    def read_household(self):
        listed = tuple(map(self._read_gpu, self.household.gpus[1:]))
        return _describe_household(listed, self.excluded, tuple(self._rated_slowdowns))

    def read_tab(self):
        self.scheduler.state.now = self.now
        return overview.describe(self.scheduler.state, overview.Texts())

    def tick_soon(self):
        self._tick_at = min(self._tick_at, self.now + MESSAGE_SECONDS)

    def _tick(self):
        self._tick_at = math.inf
        self.post(events.SettingsRead(self.settings))
        self.post(events.ClusterRead(self.read_household()))
        self.read_queue()
        statuses = self.children.read_statuses()
        shortage = "its RAM is full" if len(self.children.list_processes()) >= self.household.max_children else ""
        proofs = self.scheduler.state.proofs
        reference = proofs.reference
        unchecked = reference and events.Unchecked(reference, self.list_unchecked(reference.item), proofs.ended_checks)
        quiet_seconds = QUIET_SHARE * (self.now - self._last_news)
        tick = events.Tick(statuses, unchecked, shortage, starting_guests=self.children.read_starting_guests())
        for reply in self.post(tick):
            if isinstance(reply, actions.TickAfter) and reply.seconds is not None:
                self._tick_at = min(self._tick_at, self.now + max(MIN_TICK_SECONDS, quiet_seconds, reply.seconds))
        if self.household.fault_rate:
            self.invariants.check_tab(self.read_tab())

    def _read_gpu(self, gpu):
        """Returns the arguments of _describe_gpu."""
        has_agents_model = self.loaded.get(gpu.name, (None,))[0] == AGENT
        equals_own = self._rated_slowdowns[gpu.name] == self._rated_slowdowns[self.household.gpus[0].name]
        return gpu.name, gpu.is_local, self.is_reported_lost(gpu), has_agents_model, equals_own, gpu.slot_rate

    def _estimate(self, action):
        """The coordinator knows each GPU's general speed, but not how well it suits a model."""
        prompt = find_prompt(action.item)
        model = prompt.model
        step_seconds = model.steps * model.step_seconds * prompt.megapixels
        other_seconds = (model.head_seconds + model.tail_seconds) * prompt.megapixels
        own, *others = (self._rated_slowdowns[name] for name in (self.household.gpus[0].name, *action.household.others))
        by_place = {HERE: Estimate(own * (step_seconds + other_seconds), model.load_seconds)}
        for name, slowdown in zip(action.household.others, others):
            copy_seconds = self._find_copy_seconds(self.find_gpu(name), model)
            by_place[name] = Estimate(slowdown * (step_seconds + other_seconds), model.load_seconds, copy_seconds)
        speedup = forecast_shared_speedup(model.forwards_per_step, [slowdown / own for slowdown in others])
        seconds = own * (step_seconds / speedup + other_seconds) + model.steps * SHARING_SECONDS
        by_place[TOGETHER] = Estimate(seconds, model.load_seconds, max(each.copy_seconds for each in by_place.values()))
        return Estimates(by_place)

    def _carry_out(self, action):
        if isinstance(action, actions.TickSoon):
            self.tick_soon()
        elif isinstance(action, actions.ReadEstimates):
            estimates = Estimates() if self.draw_fault("no estimates") else self._estimate(action)
            self.post_later(ESTIMATE_SECONDS, events.EstimatesRead(action.subject, estimates))
        elif isinstance(action, actions.SaveTimes):
            self.stored_times = action.times
        elif isinstance(action, actions.FreeGPU):
            self.unload(AGENT, gpus.find_node(action.gpu))
        elif isinstance(action, actions.FreeCluster):
            self.unload(AGENT)
        elif isinstance(action, actions.FailCheck):
            self.checked.add((action.job.gpu, find_prompt(action.job.item).model))
        else:
            self.children.carry_out(action)
