# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""Plays ComfyUI's execution thread. It sends the events in the order of executor."""

import contextlib
import dataclasses

from comfyui.prompts.plan import Mode
from comfyui.scheduler import actions, events
from comfyui.scheduler.actions import Choice
from comfyui.scheduler.placement.routes import Engine
from comfyui.scheduler.queued import Held
from comfyui.scheduler.reasons import Reason
from comfyui.scheduler.timing.estimates import TOGETHER
from comfyui.scheduler.timing.forecast import HERE, forecast_shared_speedup
from comfyui.scheduler.view import route_view
from comfyui.scheduler.workers.job import Reference

from .children import AGENT, MESSAGE_SECONDS
from .workflows import SAMPLER, find_prompt

COMFYUI = "ComfyUI"  # The process that holds its own models.
POLL_SECONDS = 0.25  # Between two questions of a prompt that waits for its job.
ROUTE_SECONDS = 0.05  # Between two questions about a route.
ROW_SECONDS = 0.01  # The transfers of a step that ComfyUI shares with a child.
EXCHANGE_SECONDS = 0.15  # Those of a forward that is divided by tokens.
SHARING_SECONDS = 0.07  # The transfers of a step on all GPUs together.


class Interrupted(Exception):
    """The user has cancelled the prompt, or it has run out of memory."""


class Restarted(Exception):
    """A lack of memory has ended the prompt's first run."""


class Executor:
    def __init__(self, world):
        self.places = {}
        self.teams = {}  # By the id of each prompt: the team with which ComfyUI has divided its steps, or None.
        self.divides_tokens = False  # The latest team does.
        self.seconds = {}  # By the id of a finished prompt: the time of its turn.
        self.is_executing = False
        self.is_interrupted = False
        self.must_empty_cache = False  # It is emptied before the next prompt.
        self._world = world
        self._cache = {}  # By the digest of the latest sampling: its place and its team.
        self._item = None
        self._is_required = False  # The running prompt has no fallback to ComfyUI.
        self._new_route = None  # Of the running prompt's second run.
        self._end = events.PromptEnded()

    def run(self):
        world = self._world
        while world.queue:
            prompt = world.queue.popleft()
            began = world.now
            self.is_executing = True
            self.is_interrupted = False
            self._end = events.PromptEnded()
            yield from self._begin(prompt)
            try:
                self.places[prompt.id] = yield from self._run_once_or_twice(prompt)
            except Interrupted:
                self.places[prompt.id] = None
                self._cache = {}
                self._note(is_success=False)
            self.seconds[prompt.id] = world.now - began
            world.post(dataclasses.replace(self._end, waiting_ids={other.id for other in world.queue}))
            history = route_view.describe_history(world.scheduler.state, self._item.id)
            world.invariants.check_image(self._item, self.places[prompt.id], history, self.teams.get(prompt.id))
            world.send_prompts()
        self.is_executing = False

    def _note(self, **fields):
        self._end = dataclasses.replace(self._end, **fields)

    def _ask(self, event):
        return self._world.post(event)[-1]

    def _sleep(self, seconds):
        yield seconds
        if self.is_interrupted:
            raise Interrupted

    def _empty_cache(self):
        self.must_empty_cache = False
        self._cache = {}
        self._world.unload(COMFYUI)
        self._world.post(events.CacheEmptied())

    def _await_route(self, make_question):
        world = self._world
        start = world.now
        while not getattr(reply := self._ask(make_question(world.now - start)), "is_final", True):
            yield ROUTE_SECONDS
        return reply

    def _begin(self, prompt):
        world = self._world
        world.post(events.ExclusionsRead(world.excluded))
        if self.must_empty_cache:
            self._empty_cache()
        world.post(events.SettingsRead(world.settings))
        item = world.find_item(prompt)
        chosen = yield from self._await_route(lambda waited: events.RouteAsked(item, len(world.queue), waited))
        if chosen.discards_cache:
            self._empty_cache()
        self._item = world.find_item(prompt, is_shared=chosen.route.place == TOGETHER)
        world.post(events.PromptBegan(self._item, len(world.queue), chosen.route))

    def _poll(self, job):
        """ComfyUI wakes at a job's next message."""
        world = self._world
        until_message = world.children.next_messages.get(job.id if job else None, -1.0) - world.now
        yield from self._sleep(
            POLL_SECONDS if until_message < 0 else min(POLL_SECONDS, until_message + MESSAGE_SECONDS)
        )

    def _await_job(self, question):
        while (decision := self._ask(question)).choice in (Choice.WAIT, Choice.COMPUTE_INPUTS):
            if decision.inputs:
                self._offer(self._item, decision.inputs, is_of_running=False)
            else:
                yield from self._poll(decision.job)
        return decision.job

    def _run_once_or_twice(self, prompt):
        self._new_route = None
        with contextlib.suppress(Restarted):
            return (yield from self._run_turn())
        self._item = self._world.find_item(prompt, is_shared=self._new_route.place == TOGETHER)
        self._end = events.PromptEnded()
        self._world.unload(COMFYUI)
        self._world.post(events.PromptRestarted(self._item, self._new_route))
        return (yield from self._run_turn())

    def _run_turn(self):
        """Returns the place that has sampled the prompt."""
        world = self._world
        item = self._item
        job = yield from self._await_job(events.TurnReached())
        household = world.read_household() if item.run_on or item.plan.mode is Mode.SHARED else None
        if item.run_on:
            chosen = household.resolve(item.run_on)
            job = (yield from self._await_job(events.GPUChosen(chosen))) if chosen else None
        placed = self._ask(events.PlacementAsked(job, household))
        placement = placed.placement
        self._is_required = placed.route.is_required
        team = dict(placed.teams).get(SAMPLER)
        job = job if placement else None
        gpu = placement.gpu if placement else ""
        if job is not None:
            world.post(events.TurnPlaced(job, is_delegated=True))
        else:
            world.post(events.TurnPlaced(None, gpu, is_delegated=bool(gpu)))
        self._note(is_substituted=bool(job or placement))
        self._begin_sampling()
        digest = item.plan.digests.get(SAMPLER)
        if digest in self._cache and not item.run_on and not find_prompt(item).has_drawn_seed:
            self._note(has_run_sampler=False)
            place, self.teams[item.id] = self._cache[digest]
            return place
        has_replaced_partner = False
        if job is not None:
            place, engine = yield from self._use_job(job)
        elif placement is not None:
            place, engine = yield from self._use_agents(gpu, placement.engine)
        elif team is not None:
            place, engine = HERE, Engine.COMFYUI
            self.divides_tokens = team.divides_tokens
            if team.divides_tokens:
                team, has_replaced_partner = yield from self._share_tokens(team)
            else:
                has_replaced_partner = yield from self._share_rows(team)
        else:
            place, engine = yield from self._compute_here()
        if item.plan.movable:
            world.post(events.SamplingEnded(SAMPLER, place, engine, team, has_replaced_partner))
        self.teams[item.id] = team
        self._cache = {digest: (place, team)} if digest and not item.run_on else {}
        self._offer(item, sorted(item.plan.shareable))
        return place

    def _offer(self, item, nodes, is_of_running=True):
        outputs = {item.plan.digests[node]: Held([], frozenset({0})) for node in nodes}
        self._world.post(events.OutputsHeld(outputs, is_of_running))

    def _begin_sampling(self):
        world = self._world
        plan = self._item.plan
        if not plan.loaders:
            return
        self._offer(self._item, sorted(plan.shareable - plan.sampled))
        world.read_queue()
        for item in self._ask(events.SamplingBegan()).items:
            for node in item.plan.input_sockets:
                if world.household.fault_rate and world.faults.random() < 0.5:
                    world.post(events.InputUnavailable(item, node, "its text failed before its turn"))
                else:
                    self._offer(item, [node], is_of_running=False)

    def _use_job(self, job):
        world = self._world
        began = world.now
        while not job.has_sampled:
            if self._ask(events.AnswerMissing(world.now - began)).choice is not Choice.WAIT:
                world.post(events.JobAbandoned(is_wrong=False))
                return (yield from self._fall_back(f"{job.gpu} did not answer in time"))
            yield from self._poll(job)
        self._note(waited_seconds=world.now - began)
        if fault := world.draw_fault("other data", "other key"):
            self._note(has_wrong_job=fault == "other data")
            world.post(events.CallMissed("a call that differed from its job", has_other_data=fault == "other data"))
            world.post(events.JobAbandoned(is_wrong=fault == "other data"))
            if fault == "other key" and not job.is_guest:
                world.post(events.RAMNeeded(job.gpu))
            return (yield from self._fall_back("its job cannot be used"))
        yield from self._sleep(world.household.adoption_seconds)
        self._note(has_hits=True)
        return job.gpu, Engine.COMFYUI

    def _use_agents(self, gpu, engine):
        """gpu is empty for all GPUs together, which divide the forwards of each step."""
        world = self._world
        prompt = find_prompt(self._item)
        names = [gpu] if gpu else [world.household.gpus[0].name, *world.read_household().others]
        world.invariants.check_agents(names)
        members = list(map(world.find_gpu, names))
        work, *others = (world.household.time_work(member, prompt) for member in members)
        slowdowns = [other.seconds / work.seconds for other in others]
        speedup = forecast_shared_speedup(prompt.model.forwards_per_step, slowdowns)
        load_seconds = max(world.begin_load(member, AGENT, prompt.model) for member in members)
        self._note(is_cold=load_seconds > 0)
        yield from self._sleep(load_seconds + work.head_seconds)
        for member in members:
            world.end_load(member, AGENT, prompt.model)
        for done, seconds in enumerate(work.step_seconds, 1):
            yield from self._sleep(seconds if gpu else seconds / speedup + SHARING_SECONDS)
            while gpu and world.is_down(members[0]):
                if world.is_reported_lost(members[0]) and not self._is_required:  # The coordinator fails the run.
                    return (yield from self._fall_back(f"{gpu} is lost"))
                yield from self._sleep(1.0)
            world.post(events.StepMade(SAMPLER, done, len(work.step_seconds), gpus=names))
        yield from self._sleep(work.tail_seconds)
        return gpu or TOGETHER, engine

    def _share_rows(self, team):
        """Each GPU computes one of a step's two rows. Returns whether ComfyUI has computed some of the partner's."""
        world = self._world
        prompt = find_prompt(self._item)
        (partner,) = team.partners
        gpus = world.household.gpus[0], world.find_gpu(partner.gpu)
        own, other = (world.household.time_work(gpu, prompt) for gpu in gpus)
        world.post(events.SharingBegan(SAMPLER, team))
        load_seconds = world.begin_load(gpus[0], COMFYUI, prompt.model)
        self._note(is_cold=load_seconds > 0)
        world.end_load(gpus[0], COMFYUI, prompt.model)
        has_replaced_partner = False
        saved_seconds = 0.0
        waited_seconds = 0.0
        try:
            yield from self._sleep(load_seconds + own.head_seconds)
            for done, (own_seconds, other_seconds) in enumerate(zip(own.step_seconds, other.step_seconds), 1):
                job = yield from self._await_partner(events.RowsMissing(SAMPLER, team, partner))
                due = world.now + other_seconds / 2 + ROW_SECONDS
                yield from self._sleep(own_seconds / 2)
                saved_seconds += own_seconds / 2 if job else 0.0
                while job and (world.now < due or job.is_done or world.children.is_unresponsive(job)):
                    question = events.RowsMissing(SAMPLER, team, partner, saved_seconds, waited_seconds)
                    if self._ask(question).choice is not Choice.WAIT:
                        job = None
                        break
                    seconds = min(POLL_SECONDS, due - world.now) + 1e-9 if world.now < due else POLL_SECONDS
                    yield from self._sleep(seconds)
                    waited_seconds += seconds
                if job:
                    world.post(events.JobStepped(job.id, SAMPLER, done + 1, done + 2))
                else:
                    has_replaced_partner = True
                    yield from self._sleep(own_seconds / 2)
                world.post(
                    events.StepMade(
                        SAMPLER, done, len(own.step_seconds), gpus=[gpus[0].name, *[partner.gpu] * bool(job)]
                    )
                )
        finally:
            world.post(events.SharingEnded(team))
        yield from self._sleep(own.tail_seconds)
        return has_replaced_partner

    def _share_tokens(self, team):
        """Returns the team, or None if it has divided no step, and whether some step was computed whole."""
        world = self._world
        prompt = find_prompt(self._item)
        own_gpu = world.household.gpus[0]
        gpus = [own_gpu, *map(world.find_gpu, team.list_gpus())]
        own, *_ = works = [world.household.time_work(gpu, prompt) for gpu in gpus]
        world.post(events.SharingBegan(SAMPLER, team))
        load_seconds = world.begin_load(own_gpu, COMFYUI, prompt.model)
        self._note(is_cold=load_seconds > 0)
        world.end_load(own_gpu, COMFYUI, prompt.model)
        jobs = {}  # By each partner that has greeted.
        end = events.SharingEnded(team)
        divided_count = 0
        try:
            yield from self._sleep(load_seconds + own.head_seconds)
            for index, whole_seconds in enumerate(own.step_seconds):
                for partner in [] if end.obstacle else [each for each in team.partners if each not in jobs]:
                    if job := (yield from self._await_partner(events.RowsMissing(SAMPLER, team, partner))):
                        jobs[partner] = job
                is_divided = len(jobs) == len(team.partners) and not end.obstacle
                if is_divided:
                    parts = [work.step_seconds[index] * each for work, each in zip(works, _list_fractions(team))]
                    end = yield from self._divide_step(
                        team, jobs, parts, (divided_count + 1) * (whole_seconds - parts[0])
                    )
                    is_divided = not end.obstacle
                if not is_divided:
                    yield from self._sleep(whole_seconds)
                divided_count += is_divided
                names = [gpu.name for gpu in (gpus if is_divided else gpus[:1])]
                world.post(events.StepMade(SAMPLER, index + 1, len(own.step_seconds), gpus=names))
        finally:
            world.post(end)
        yield from self._sleep(own.tail_seconds)
        return team if divided_count else None, divided_count < len(own.step_seconds)

    def _divide_step(self, team, jobs, parts, saved_seconds):
        """parts has each GPU's seconds. Returns the sampling's end, which has an obstacle if this step has failed."""
        world = self._world
        model = find_prompt(self._item).model
        end = events.SharingEnded(team, model.refusal and Reason.TOKENS_REFUSED(cause=model.refusal))
        if not end.obstacle:
            yield from self._sleep(max(parts) + EXCHANGE_SECONDS * model.forwards_per_step)
        start = world.now
        for partner, job in jobs.items():
            while not end.obstacle and (job.is_done or world.children.is_unresponsive(job)):
                decision = self._ask(events.RowsMissing(SAMPLER, team, partner, saved_seconds, world.now - start))
                if decision.choice is Choice.WAIT:
                    yield from self._sleep(POLL_SECONDS)
                else:
                    end = events.SharingEnded(team, decision.reason, partner)
        if end.obstacle:
            world.post(end)
        return end

    def _await_partner(self, question):
        """Returns the partner's job if its child is ready for a step."""
        while True:
            decision = self._ask(question)
            if decision.job is not None and decision.job.pace.done:
                return decision.job
            if decision.choice is not Choice.WAIT:
                return None
            yield from self._poll(decision.job)

    def _fall_back(self, reason):
        self._note(fallback_reason=reason)
        yield from self._compute(reports_steps=False)
        return HERE, Engine.AGENT

    def _compute_here(self):
        world = self._world
        item = self._item
        prompt = find_prompt(item)
        if item.plan.movable and self._new_route is None and world.draw_fault("out of memory"):
            yield 1.0
            reply = yield from self._await_route(lambda waited: events.MemoryExhausted("", waited))
            if isinstance(reply, actions.Refusal):
                raise Interrupted
            self._new_route = reply.route
            raise Restarted
        yield from self._compute(reports_steps=SAMPLER in item.plan.loaders)
        if item.plan.movable:
            world.post(events.ForwardsCounted(prompt.model.forwards_per_step))
            if world.list_unchecked(item):
                world.post(events.ReferenceMade(Reference(item, None, frozenset([SAMPLER]), is_complete=False)))
        return HERE, Engine.COMFYUI

    def _compute(self, reports_steps):
        world = self._world
        prompt = find_prompt(self._item)
        gpu = world.household.gpus[0]
        work = world.household.time_work(gpu, prompt)
        load_seconds = world.begin_load(gpu, COMFYUI, prompt.model)
        self._note(is_cold=load_seconds > 0)
        world.end_load(gpu, COMFYUI, prompt.model)
        yield from self._sleep(load_seconds + work.head_seconds)
        for done, seconds in enumerate(work.step_seconds, 1):
            yield from self._sleep(seconds)
            if reports_steps:
                world.post(events.StepMade(SAMPLER, done, len(work.step_seconds)))
        yield from self._sleep(work.tail_seconds)


def _list_fractions(team):
    """Returns each member's fraction of a step, if the groups get equally many rows."""
    shares = team.list_shares()
    return [shares[each] / team.sum_shares(group) / team.group_count for group in team.list_groups() for each in group]
