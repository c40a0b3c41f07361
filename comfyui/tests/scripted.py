# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""Plays scripts of events against the core of sampling ahead, in virtual time and without threads.

A test sets the facts that the driver would read, and calls the methods that stand for ComfyUI and for the children.
Nothing happens by itself, except that each job is prepared at once.
"""

import dataclasses
import math
import unittest

from prompts import CATALOG, prompt, sampler, unchanged
from simulation.household import VARIANTS

from comfyui.scheduler import actions, events
from comfyui.scheduler.gpus import GPU, Household, Identity
from comfyui.scheduler.options import Settings
from comfyui.scheduler.placement.origins import StoredOrigins
from comfyui.scheduler.queued import Held
from comfyui.scheduler.retries import stalls
from comfyui.scheduler.retries.failures import Failure
from comfyui.scheduler.scheduler import Scheduler
from comfyui.scheduler.state import WINDOW
from comfyui.scheduler.timing.estimates import TOGETHER, Estimates
from comfyui.scheduler.view import overview
from comfyui.workers.planning.plans import Entry, Plans

# A new setup has SWITCH_ON: the route Automatic, with workers. A test of other settings names them in SETTINGS.
SWITCH_ON = VARIANTS["default"]
SWITCH_OFF = Settings()
STEPS = (1, 2, 3, 4)
KERNEL_ERROR = Failure("compute", "attic failed while computing", "NotImplementedError: 'sdpa'")
NO_RAM = "this PC has too little free RAM"


def make_gpu(name="attic", driver="580.1", version="0.2", **fields):
    """Returns a GPU whose PC accepts guest children, unless it is in ComfyUI's PC."""
    fields.setdefault("accepts_guests", not fields.get("is_local"))
    return GPU(name, Identity(name, "RTX 3060", driver, version), excludes=("den",), **fields)


SECOND_GPU = make_gpu(is_local=True, uuid="second", device="cuda:1")  # It has a child instead of a guest.


def make_household(*names):
    return Household(tuple(map(make_gpu, names)))


def node_error(summary):
    return Failure("node", summary, "")


class KnownPlans(Plans):
    def find_catalog(self, rules):
        return CATALOG


class Script(unittest.TestCase):
    """ComfyUI runs on den, and attic has one GPU."""

    SETTINGS = SWITCH_ON
    GPU = make_gpu()
    PASSES_READINESS = True  # Each readiness job succeeds at once.
    estimates = Estimates()  # The coordinator's answer, or None if it gives none.

    def setUp(self):
        self.now = 0.0
        self.settings = self.SETTINGS
        self.household = Household((self.GPU,))
        self.queue = []
        self.guess = None
        self.facts = {}  # The fields of each Tick.
        self.child_status = events.ChildStatus()
        self.refusals = []  # The fields of the JobNotPrepared of each of the next jobs.
        self.actions = []  # All that the core has returned.
        self.scheduler = Scheduler()
        self.state = self.scheduler.state
        self.plans = KnownPlans()
        self.scheduler.step(self.now, events.OriginsRead(StoredOrigins("salt", {})))

    # The following methods stand for the driver.

    def post(self, event):
        returned = self.scheduler.step(self.now, event)
        self.actions += returned
        for action in returned:
            self.carry_out(action)
        return returned

    def ask(self, event, kind):
        (reply,) = (action for action in self.post(event) if isinstance(action, kind))
        return reply

    def query(self, read):
        self.state.now = self.now
        return read(self.state)

    def carry_out(self, action):
        if isinstance(action, actions.PrepareJob):
            self.post(self.prepare(action))
        elif isinstance(action, actions.SendJob) and action.job.is_built_in and self.PASSES_READINESS:
            self.post(events.JobEnded(action.job.id))
        elif isinstance(action, actions.ReadEstimates) and self.estimates is not None:
            self.post(events.EstimatesRead(action.subject, self.estimates))

    def prepare(self, action):
        if self.refusals:
            return events.JobNotPrepared(action.job.id, **self.refusals.pop(0))
        return events.JobPrepared(action.job.id)

    def await_route(self, make_question):
        start = self.now
        while True:
            reply = self.ask(make_question(self.now - start), (actions.RouteChosen, actions.Refusal))
            if getattr(reply, "is_final", True):
                return reply
            self.now += 0.1

    def find_item(self, entry, is_shared=None):
        return self.plans.find(entry, self.state.plan_rules, is_shared)

    def read_queue(self):
        state = self.state
        prompts = [self.find_item(entry) for entry in self.queue[:WINDOW]]
        guess = self.guess and self.find_item(self.guess)
        latest = None
        if state.is_latest_outdated and (item := state.latest):
            latest = self.find_item(Entry(item.number, item.id, item.prompt, item.extra_data, item.outputs))
        taken = len(state.list_in_flight())
        self.post(events.QueueRead(state.revision, prompts, len(self.queue), taken, guess, latest))

    def read_cluster(self):
        self.post(events.ClusterRead(self.household))

    def tick(self):
        """Plans as often as the core asks for that. Returns the seconds until its next regular tick."""
        for _ in range(10):
            first = len(self.actions)
            self.post(events.SettingsRead(self.settings))
            self.read_queue()
            self.read_cluster()
            self.read_queue()
            statuses = dict.fromkeys(self.state.pool.children, self.child_status)
            seconds = self.ask(events.Tick(statuses, **self.facts), actions.TickAfter).seconds
            if actions.TickSoon() not in self.actions[first:]:
                return seconds
        self.fail("the core asks for ticks without end")

    def wait(self, seconds):
        self.now += seconds
        return self.tick()

    def stay_awake(self, seconds):
        """Is like wait, but ticks so often that the time does not count as a sleep of the PC."""
        end = self.now + seconds
        while self.now < end:
            self.wait(min(stalls.MAX_READING_SECONDS, end - self.now))

    # The following methods stand for the user and for ComfyUI.

    def configure(self, **changes):
        self.settings = dataclasses.replace(self.SETTINGS, **changes)

    def prompt(self, seed, **changes):
        """Returns a prompt with ComfyUI's loaders if the switch is on, and otherwise with distorch's."""
        make = unchanged if self.SETTINGS.uses_other_gpus else prompt
        return make(**{"sampler": sampler(seed=seed), **changes})

    def prompts(self, count, first_seed=1):
        return [self.prompt(first_seed + index) for index in range(count)]

    def enqueue(self, prompts):
        """Replaces the queue. The ids are "1", "2" and so on."""
        self.queue = [Entry(number, str(number), nodes, {}, ["save"]) for number, nodes in enumerate(prompts, 1)]

    def expect(self, seed):
        """Sets the prompt that Run would queue."""
        self.guess = Entry(math.inf, "", self.prompt(seed), {}, ["save"])
        self.tick()

    def take_prompt(self, nodes, prompt_id="0", extra_data=()):
        self.post(events.SettingsRead(self.settings))
        entry = Entry(0, prompt_id, nodes, dict(extra_data), ["save"])
        item = self.find_item(entry)
        self.chosen = self.await_route(lambda waited: events.RouteAsked(item, len(self.queue), waited))
        item = self.find_item(entry, is_shared=self.chosen.route.place == TOGETHER)
        self.post(events.PromptBegan(item, len(self.queue), self.chosen.route))
        return item

    def begin(self, nodes, prompt_id="0", pending=()):
        """Runs a prompt until its sampler, except for the pending nodes. Returns the job that it uses, or None."""
        plan = self.take_prompt(nodes, prompt_id).plan
        while (decision := self.ask(events.TurnReached(), actions.Decision)).choice is actions.Choice.WAIT:
            self.now += 0.25
        job = decision.job
        self.post(events.TurnPlaced(job, is_delegated=job is not None))
        computed = plan.shareable - plan.sampled - set(pending)
        self.post(events.OutputsHeld({plan.digests[node]: Held([], None) for node in computed}))
        return job

    def begin_next(self, **end_fields):
        """Ends the running prompt, and begins the first queued one. Returns the job that it uses, or None."""
        self.end(**end_fields)
        entry = self.queue.pop(0)
        job = self.begin(entry.prompt, entry.id)
        self.tick()
        return job

    def end(self, **fields):
        self.post(events.PromptEnded(waiting_ids={entry.id for entry in self.queue}, **fields))

    def step(self, steps=STEPS, seconds=1.0, here=True, there=False):
        """Makes steps of the running prompt here, and of the running job there."""
        for value in steps:
            self.now += seconds
            if here:
                self.post(events.StepMade("sampler", value, len(STEPS)))
            if there:
                self.post(events.JobStepped(self.job.id, "sampler", value, len(STEPS)))
            self.tick()

    # The following methods stand for the children.

    @property
    def child(self):
        """The id of the newest child."""
        return self.list_actions(actions.StartChild)[-1].child

    @property
    def job(self):
        """The job of the oldest child that has one, or None."""
        return next((child.job for child in self.state.pool.children.values() if child.job), None)

    def report(self, event):
        self.post(event)
        self.tick()

    def make_ready(self):
        for child in [child for child in self.state.pool.children.values() if not child.is_ready]:
            self.post(events.ChildReady(child.id))
        self.tick()

    def end_job(self, failure=None, failed_node="sampler"):
        self.report(events.JobEnded(self.job.id, failure, failed_node))

    # The following methods are scenes with which many scripts begin.

    def start(self, prompts):
        """Begins a prompt with others queued behind it. The children become ready."""
        self.enqueue(prompts)
        self.begin(self.prompt(0))
        self.tick()
        self.make_ready()

    def run_alone(self, seed=99, **changes):
        """Runs one prompt in ComfyUI. attic begins to repeat it, if it has not yet."""
        self.begin(self.prompt(seed, **changes), str(seed))
        self.step()
        self.end()
        self.tick()
        self.make_ready()

    def warm_up(self, seconds=1.0, **changes):
        """Runs one prompt in ComfyUI, and lets attic repeat it with steps of these seconds."""
        self.run_alone(**changes)
        self.step(seconds=seconds, here=False, there=True)
        self.end_job()

    def fail_queues(self, failure, count):
        """Runs queues of two prompts, and fails each job that starts before a queue's second prompt."""
        for _ in range(count):
            sent_before = len(self.list_sent())
            self.wait(301)
            self.enqueue([self.prompt(self.now + 1)])
            self.begin(self.prompt(self.now))
            self.tick()
            self.make_ready()
            if len(self.list_sent()) > sent_before:
                self.end_job(failure)
            self.begin_next()
            self.end()

    # The following methods read the outcome.

    def list_actions(self, kind):
        return [action for action in self.actions if isinstance(action, kind)]

    def list_sent(self, purpose=None):
        """Returns the jobs that children have got for a purpose, or for any prompt."""
        sent = (action.job for action in self.list_actions(actions.SendJob))
        return [job for job in sent if (job.purpose is purpose if purpose else job.purpose.is_for_prompt)]

    def list_cancelled(self):
        return [action.job for action in self.list_actions(actions.CancelJob)]

    def list_logged(self):
        return [action.text for action in self.list_actions(actions.Log)]

    def read_tab(self, **texts):
        return self.query(lambda state: overview.describe(state, overview.Texts(**texts)))

    def list_started(self):
        """Returns the ids of the waiting prompts that the tab shows on a GPU."""
        return [each["id"] for each in self.read_tab()["prompts"] if each["machine"] and each["state"] != "running"]

    def read_readiness(self):
        readiness = self.read_tab()["readiness"]
        return f"{readiness['state']}: {readiness['text']}"
