# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""The rules that the core must keep in every household. They read only events, actions, the tab and the history."""

import json
import math

from comfyui.scheduler import actions, events, options
from comfyui.scheduler.gpus import Household
from comfyui.scheduler.placement.division import MAX_PARTNERS
from comfyui.scheduler.placement.routes import Cause, Engine
from comfyui.scheduler.timing.estimates import TOGETHER
from comfyui.scheduler.timing.forecast import HERE
from comfyui.scheduler.workers.job import Purpose

from .workflows import SAMPLER, find_prompt

# Each of these events gets exactly one such reply. A missing one would raise an error in ComfyUI's thread.
QUESTIONS = {
    events.Tick: actions.TickAfter,
    events.RouteAsked: actions.RouteChosen,
    events.TurnReached: actions.Decision,
    events.GPUChosen: actions.Decision,
    events.PlacementAsked: actions.Placed,
    events.SamplingBegan: actions.ComputeInputs,
    events.MemoryExhausted: (actions.RouteChosen, actions.Refusal),
    events.AnswerMissing: actions.Decision,
    events.RowsMissing: actions.Decision,
}
OPTIONAL_REPLIES = {events.Tick: actions.FollowCopies, events.FreeRequested: actions.KeepModels}
EXPLAINED = (actions.Decision, actions.StartChild, actions.StopChild, actions.CancelJob)


class Violation(AssertionError):
    pass


def require(condition, rule):
    if not condition:
        raise Violation(rule)


def check_replies(event, chosen):
    optional = OPTIONAL_REPLIES.get(type(event), ())
    replies = [action for action in chosen if isinstance(action, actions.Reply) and not isinstance(action, optional)]
    if kind := QUESTIONS.get(type(event)):
        require(len(replies) == 1 and isinstance(replies[0], kind), "a question gets one reply of its kind")
    else:
        require(not replies, "only a question gets a reply")


class Invariants:
    def __init__(self):
        self._settings = options.Settings()
        self._household = Household()
        self._excluded = ()
        self._running = None  # The prompt whose turn it is.
        self._is_chosen = False  # The user has fixed that prompt's place.
        self._children = {}  # By the id of each child that is not stopped: the GPU that it has opened, or "".
        self._child_ids = set()
        self._ready = set()  # The ids of children.
        self._jobs = {}  # By id: those that are not discarded.
        self._job_ids = set()
        self._prepared = set()  # The ids of the jobs that may be sent.
        self._sent = {}  # By child: the job that it has not ended.
        self._cancelled = set()  # The ids of jobs.
        self._images = {}  # By the digest of a sampling: the place that has made it with Automatic.

    def check(self, now, event, chosen):
        """Raises Violation if the core's actions for an event break a rule."""
        subject = event
        try:
            self._note_event(event)
            check_replies(event, chosen)
            for subject in chosen:
                self._check_action(subject)
            subject = event
            self._check_outcome(event)
        except Violation as rule:
            raise Violation(f"{rule}, at {now:.3f} s after {type(event).__name__}: {str(subject)[:200]}") from None

    def check_tab(self, content):
        json.dumps(content, allow_nan=False)
        names = {HERE, *(gpu.name for gpu in self._household.gpus)}
        require(content["activities"].keys() <= names, "the tab names only listed GPUs")
        for activity in content["activities"].values():
            require(activity["step"] <= activity["steps"], "the tab shows no step beyond the last")
            require((activity["seconds_left"] or 0) >= 0, "the tab shows no negative time")

    def check_image(self, item, place, history, team=None):
        """place has really sampled the running prompt. It is None if that prompt has failed.

        team is set if ComfyUI has divided the steps.
        """
        if place is None or not history:
            return
        entry = history["samplers"][SAMPLER]
        named = (
            entry["gpus"][0] if entry["route"] == "elsewhere" else {"here": HERE, "together": TOGETHER}[entry["route"]]
        )
        named = HERE if team and named == TOGETHER else named
        if team and team.divides_tokens:
            require(set(team.list_gpus()) < set(entry["gpus"]), f"the history of {item.id} names its whole team")
        require(named == place, f"the history of {item.id} names the GPU that has sampled it")
        digest = item.plan.digests[SAMPLER]
        if self._is_chosen or find_prompt(item).has_drawn_seed:
            self._images.pop(digest, None)
        elif not history["warning"]:
            is_repeated = self._images.setdefault(digest, (place, team)) == (place, team)
            require(is_repeated, f"the picked image {item.id} returns to its GPU, or has a warning")

    def check_agents(self, gpus):
        """The agents of these GPUs are about to compute."""
        require(set(gpus).isdisjoint(self._children.values()), "an agent computes only on a GPU without a child")

    def check_rest(self):
        require(not self._jobs, "an idle ComfyUI keeps no job")
        require(not self._children, "an idle ComfyUI ends its children")

    def _note_event(self, event):
        if isinstance(event, events.SettingsRead):
            self._settings = event.settings
            self._is_chosen |= event.settings.route != options.AUTOMATIC or not event.settings.uses_other_gpus
        elif isinstance(event, events.ClusterRead):
            self._household = event.household
            self._excluded = event.household.excluded
        elif isinstance(event, events.ExclusionsRead):
            self._excluded = event.excluded
        elif isinstance(event, events.ChildReady):
            self._ready.add(event.child)
        elif isinstance(event, events.JobPrepared):
            self._prepared.add(event.job)
        elif isinstance(event, (events.JobEnded, events.JobComputed)):
            self._sent = {child: job for child, job in self._sent.items() if job.id != event.job}
        elif isinstance(event, events.PromptBegan):
            self._running = event.item
            self._is_chosen = bool(event.item.run_on) or self._settings.route != options.AUTOMATIC
        elif isinstance(event, events.PromptRestarted):
            self._running = event.item
        elif isinstance(event, events.PromptEnded):
            self._running = None

    def _is_usable(self, gpu):
        listed = self._household.find(gpu)
        return listed is not None and not listed.absence and gpu not in self._excluded

    def _check_action(self, action):
        require(not isinstance(action, EXPLAINED) or action.reason, "each decision has a reason")
        if isinstance(action, actions.StartChild):
            self._start_child(action)
        elif isinstance(action, actions.StopChild):
            has_had_process = action.child in self._child_ids
            is_running = self._children.pop(action.child, None) is not None
            require(is_running or not has_had_process, "a process is stopped only once")
            self._sent.pop(action.child, None)
        elif isinstance(action, actions.UnloadChild):
            require(self._children.get(action.child), "only a running child unloads its models")
        elif isinstance(action, actions.PrepareJob):
            self._prepare_job(action.job)
        elif isinstance(action, actions.SendJob):
            self._send_job(action.job, action.child)
        elif isinstance(action, actions.CancelJob):
            require(self._sent.get(action.child, action.job) is action.job, "a child cancels only its own job")
            require(action.job.id not in self._cancelled, "a job is cancelled only once")
            self._cancelled.add(action.job.id)
        elif isinstance(action, actions.DiscardJob):
            is_running = action.job in self._sent.values() and action.job.id not in self._cancelled
            require(not is_running, "a running job is cancelled before it is discarded")
            self._jobs.pop(action.job.id, None)
        elif isinstance(action, actions.Decision) and action.choice is actions.Choice.USE_JOB:
            require(action.job.plan.key == self._running.plan.key, "a prompt uses only its own job")
        elif isinstance(action, actions.RouteChosen) and action.is_final:
            self._check_route(action.route)
        elif isinstance(action, actions.Placed):
            for _, team in action.teams:
                self._check_team(team)
        elif isinstance(action, actions.TickAfter) and action.seconds is None:
            require(not self._sent and self._children.keys() <= self._ready, "the ticks continue while a child works")
        elif isinstance(action, actions.SaveTimes):
            values = [value for series in action.times.values.values() for value in series]
            require(all(0 <= value < math.inf for value in values), "stored times are finite and not negative")

    def _start_child(self, action):
        require(action.child not in self._child_ids, "each child has a new id")
        if action.gpu_uuid:
            require(action.gpu_uuid not in self._children.values(), "a GPU has at most one child")
            require(self._settings.allows_direct_jobs, "no child starts while that setting is off")
            require(self._is_usable(action.gpu_uuid), "a child opens only a usable GPU")
        self._child_ids.add(action.child)
        self._children[action.child] = action.gpu_uuid

    def _prepare_job(self, job):
        require(job.id not in self._job_ids, "each job has a new id")
        require(job.reason, "each job has a reason")
        require(self._is_usable(job.gpu), "a job goes only to a GPU that is present and not excluded")
        require(self._settings.allows_direct_jobs, "a GPU without a worker gets no job")
        if job.purpose.is_for_prompt and not job.purpose.is_awaited:
            require(self._settings.samples_ahead, "nothing is sampled ahead while that setting is off")
            require(self._settings.route != options.THIS_GPU, "This GPU only starts no job")
        self._job_ids.add(job.id)
        self._jobs[job.id] = job

    def _send_job(self, job, child):
        require(job.id in self._jobs and job.id in self._prepared, "only a prepared job is sent, and only once")
        if job.needs_process or child in self._child_ids:
            require(child in self._children and child in self._ready, "a job goes only to a ready child")
        require(child not in self._sent, "a child has one job at a time")
        opened = "" if job.is_guest else job.gpu
        require(self._children.get(child, "") == opened, "a job and its child have the same GPU")
        others = [other for other in self._sent.values() if other.gpu == job.gpu and other.id not in self._cancelled]
        require(not others, "a GPU has one job at a time")
        self._prepared.remove(job.id)
        self._sent[child] = job

    def _check_route(self, route):
        require(not route.gpu or route.is_required or self._is_usable(route.gpu), "a route leads to a usable GPU")
        is_split = route.place != HERE and route.engine is not Engine.COMFYUI
        require(not is_split or route.cause is not Cause.SPEED, "speed alone chooses no split model")
        require(route.team is None or all(map(self._is_usable, route.team.list_gpus())), "a team has usable GPUs")
        if self._settings.route == options.THIS_GPU or not self._settings.uses_other_gpus:
            require(route.place == HERE, "a prompt stays in ComfyUI if the user has chosen that")

    def _check_team(self, team):
        gpus = team.list_gpus()
        max_count = MAX_PARTNERS if team.divides_tokens else 1
        require(0 < len(set(gpus)) == len(gpus) <= max_count, "a team has a few distinct partners")
        require((1 + len(gpus)) % team.group_count == 0, "a team's groups have equally many members")
        require(min(team.list_shares()) > 0, "each GPU of a team has a share")
        has_guest = any(gpu.accepts_guests for gpu in self._household.gpus if gpu.name in gpus)
        require(not team.divides_tokens or not has_guest, "tokens stay in ComfyUI's PC")

    def _check_outcome(self, event):
        if isinstance(event, (events.ClusterRead, events.ExclusionsRead)):
            kept = [job for job in self._jobs.values() if job.gpu in self._excluded and job.purpose.is_for_prompt]
            require(not kept, "the results of an excluded GPU are discarded at once")
        elif isinstance(event, (events.SharingEnded, events.PromptEnded)):
            require(all(job.purpose is not Purpose.ROWS for job in self._jobs.values()), "a team's jobs end together")
        elif isinstance(event, events.TurnPlaced):
            require(event.job is None or event.job.id in self._jobs, "a prompt uses no discarded job")
