# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""Follows one run of a prompt on ComfyUI's execution thread. It uses the prompt's job, and prepares later jobs."""

from __future__ import annotations

import concurrent.futures
import contextlib
import dataclasses
import functools
import logging
from collections.abc import Callable, Collection, Mapping
from typing import Any, TypeVar

import comfy.model_management
import execution
from comfy_execution import progress

from ... import late
from ...endpoint import state as endpoint_state
from ...errors import ClusterError
from ...forwards import call_cache
from ...gain import wording
from ...prompts import graph
from ...prompts.plan import NO_JOB, Mode
from ..calls.keys import Keys
from ..core import actions, events
from ..core.actions import Placement
from ..core.gpus import GPU
from ..core.placement import explanations, origins, situations
from ..core.placement.routes import Cause, Engine, name_place
from ..core.queued import Held, Inputs, Outputs, Queued
from ..core.state import State
from ..core.timing.estimates import TOGETHER
from ..core.timing.forecast import HERE
from ..core.workers.job import Job
from ..driver.dispatcher import Dispatcher
from ..driver.guard import logging_errors
from ..driver.hardware import memory
from ..driver.job_data.preparation import JobData
from ..driver.planning import files
from ..outputs.tracer import Tracer
from ..reasons import Reason
from ..view import route_view
from . import counting, local, restart
from .job_reader import INTERRUPT_SECONDS
from .local import Call, Evaluator, Unavailable
from .output_adoption import OutputAdoption
from .reference import ReferenceRecorder
from .restart import Restart
from .running import RunningPrompt
from .shared_steps import SharedSampling
from .substituter import Substituter
from .substitution import Substitution

log = logging.getLogger("distorch")

ASK_SECONDS = 3.0  # for the cluster to answer before a prompt begins without it

T = TypeVar("T")


class Turn(progress.ProgressHandler):
    """Follows the running prompt through ComfyUI's progress registry."""

    adoption_class = OutputAdoption

    def __init__(
        self,
        dispatcher: Dispatcher,
        substituter: Substituter,
        call_keys: Keys,
        tracer: Tracer,
        running: RunningPrompt,
        cache: Any,
    ) -> None:
        super().__init__("distorch-lookahead")
        self.is_evaluating = False  # the nodes that run belong to a queued prompt
        self._dispatcher = dispatcher
        self._substituter = substituter
        self._keys = call_keys
        self._tracer = tracer
        self._cache = cache
        self._running = running
        self._item = running.item
        self._plan = running.item.plan
        self._substitution: Substitution | None = None
        self._adoption: OutputAdoption | None = None
        self._earlier = running.restart  # It is set in the second run.
        self._has_returned = self._earlier is not None and self._earlier.route is None  # to ComfyUI's own models
        self._can_return = False  # to them, if a node fails with the cluster's models
        self._counter: counting.Counter | None = None
        self._reference: ReferenceRecorder | None = None
        self._shared: dict[str, SharedSampling] = {}  # by sampler
        self._stepped_node = ""  # the latest one that has reported a step
        self._video_cause: Cause | None = None  # why all GPUs together have got a video that ComfyUI could compute
        self._is_cancelled = False  # before ComfyUI has begun it
        self._has_keys = False  # in ComfyUI's cache
        self._computed: set[str] = set()  # the nodes that have run at their turn
        self._offered: set[str] = set()  # the digests of the nodes whose outputs the core has got

    @property
    def running(self) -> RunningPrompt:
        return self._running

    @property
    def wants_restart(self) -> bool:
        return self._running.restart is not self._earlier

    @property
    def placement(self) -> Placement | None:
        """Where the prompt samples. It is None for ComfyUI's own models."""
        return None if self._substitution is None else self._substitution.placement

    def list_remote_nodes(self) -> Collection[str]:
        """Returns the nodes whose results another GPU may have computed, wholly or in part."""
        if self._substitution is None:
            return self._shared.keys()
        placement = self._substitution.placement
        return placement.adoptable if placement.keeps_loaders else placement.on_cluster

    @property
    def _held(self) -> Mapping[str, Held]:
        return self._dispatcher.query(lambda state: state.held)

    def prepare(self, must_stay: bool = False) -> graph.Prompt:
        """Takes the prompt's job, and returns the prompt that ComfyUI runs. must_stay keeps ComfyUI's loaders."""
        if self._has_returned:
            return self._substituter.make_prompt(self._item, None, ())
        data, placed = self._ask_placement(must_stay)
        placement = placed.placement
        route = self._running.route
        if placement is not None and data is not None and placement.keeps_loaders:
            placement = _adopt_outputs(placement, data)
        else:
            data = None
        if placement is not None:
            self._substitution = self._substituter.substitute(self._item, placement)
            self._can_return = not placement.keeps_loaders and not route.is_required and self._earlier is None
            self._video_cause = route.cause if placement.engine is Engine.VIDEO and not route.is_needed else None
        elif self._plan.movable:
            is_automatic = self._dispatcher.query(lambda state: situations.is_automatic(state, self._item))
            self._counter = counting.Counter() if is_automatic else None
        prompt = self._substituter.make_prompt(self._item, self._substitution, placed.kept_files)
        if placement is not None:
            self._running.times.is_substituted = True
        self._running.times.first_step_ahead = data.job.pace.first_step if data and data.job.pace.done else None
        if placement is not None and placement.gpu:
            self._delegate(placement, data)
        else:
            self._dispatcher.post(events.TurnPlaced())
            for node, partner in placed.partners:
                self._shared[node] = SharedSampling(self._dispatcher, self._keys, self._tracer.variables, node, partner)
                self._running.partners.add(partner.gpu)
            if placement is None and not self._shared:
                self._reference = ReferenceRecorder.begin(self._dispatcher, self._item)
        return prompt

    def _delegate(self, placement: Placement, data: JobData | None) -> None:
        """Gives the prompt to one GPU: to its job, or without data to its agent. The core cancels other jobs there."""
        self._running.gpu = placement.gpu
        difference = self._describe_difference()
        if data is None:
            self._running.times.place = f"sampled on {placement.gpu}{difference}"
            self._dispatcher.post(events.TurnPlaced(None, placement.gpu, is_delegated=True))
        else:
            self._adoption = self.adoption_class(self._dispatcher, self._tracer, data, placement, difference)
            self._running.reader = self._adoption
            self._dispatcher.post(events.TurnPlaced(data.job, is_delegated=True))
        self._dispatcher.effects.await_freed_gpus()

    def finish(self) -> None:
        """Is called when all nodes of the prompt have succeeded, before ComfyUI reports that."""
        if self._counter is not None and (forwards := self._counter.forwards_per_step):
            log.debug("distorch: this prompt has made %d forwards per step", forwards)
            self._dispatcher.post(events.ForwardsCounted(forwards))
        if self._reference is not None:
            self._reference.finish(self._computed, self._find_local)

    def drop_substitution(self, reason: str) -> None:
        """Is called if ComfyUI runs the user's prompt after all, although prepare has rewritten it."""
        if self._substitution is not None:
            self._running.fallback_reason = reason
            self._running.times.is_substituted = False
            self._running.times.place = ""
            self._substitution = None
            self._can_return = False
            self._adoption = None
            self._dispatcher.post(events.Noted(Reason.COMFYUI_COMPUTES(cause=reason)))

    def explain_unused_file(self, name: str) -> str:
        """Returns a clause on why ComfyUI must load a file that a guest could, or "" if no guest could."""
        plan = self._plan
        file = next((file for file in plan.missing_files if file.name == name), None)
        if file is None or not plan.needs_guest and self._adoption is None:
            return ""
        if self._adoption is not None:
            left_out = (plan.find_job() or NO_JOB).left_out
            return self._adoption.reason or str(left_out or "a node that needs it has to run in ComfyUI")
        return self._dispatcher.query(lambda state: explanations.explain_unused_pcs(state, plan, file.pcs))

    def _describe_difference(self) -> str:
        """Continues a line that ends with the name of the GPU that computed in ComfyUI's place."""
        if (found := self._substitution) is None:
            return ""
        text = ", which may round differently" if found.placement.keeps_loaders else ", which rounds differently"
        text += f" and does not apply {', '.join(found.dropped)}" if found.dropped else ""
        if not self._plan.loaders.keys() <= found.placement.on_cluster:  # Run on would compute all samplers there
            return f"{text}; another sampler of this prompt ran elsewhere"
        if self._dispatcher.query(lambda state: situations.is_automatic(state, self._item)):
            return f"{text}; the same seed returns there"
        return f'{text}; to repeat it, open its workflow and press "Run on {found.placement.gpu}" in the distorch tab'

    def request_direct_job(self, gpu: GPU | None, returned: graph.Link | None = None) -> JobData | None:
        """Has a GPU compute the running prompt as its jobs do. Returns None once that GPU is free for its agent."""
        job = self._await_decision(events.GPUChosen(gpu, returned))
        self._dispatcher.effects.await_freed_gpus()
        return self._dispatcher.effects.jobs.get(job.id) if job else None

    def _await_decision(self, question: events.Event) -> Job | None:
        """Returns the prompt's job. It may first wait for that job's first step, until the user cancels the prompt."""
        while True:
            try:
                comfy.model_management.throw_exception_if_processing_interrupted()
            except comfy.model_management.InterruptProcessingException:
                self._is_cancelled = True
                return None
            decision = self._dispatcher.decide(question, INTERRUPT_SECONDS)
            if decision.choice is actions.Choice.COMPUTE_INPUTS:
                self._compute_own_inputs(decision.inputs)
            elif decision.choice is not actions.Choice.WAIT:
                log.debug("distorch: the prompt's turn is decided (%s): %s", decision.choice.name, decision.reason)
                return decision.job

    def _compute_own_inputs(self, nodes: Collection[str]) -> None:
        """Runs the nodes whose data this prompt's job needs before it can start."""
        try:
            self._compute_inputs(self._item, nodes, next(iter(self._plan.loaders)))
        except comfy.model_management.InterruptProcessingException:
            comfy.model_management.interrupt_current_processing()  # The caller's next round takes the flag.

    def _ask_placement(self, must_stay: bool) -> tuple[JobData | None, actions.Placed]:
        """Reads the facts that the core needs from the cluster. Returns the prompt's job and the core's reply."""
        run_on = self._item.run_on
        job = self._await_decision(events.TurnReached())
        data = self._dispatcher.effects.jobs.get(job.id) if job and not run_on else None
        can_move = self._plan.can_move and not must_stay
        needs_household = can_move and (run_on or self._plan.mode is Mode.SHARED)
        household = _ask(self._dispatcher.read_household) if needs_household else None
        if household is not None and (chosen := household.resolve(run_on)):
            data = self.request_direct_job(chosen)
        must_stay |= self._is_cancelled and data is None
        question = events.PlacementAsked(
            job=data.job if data else None,
            household=household,
            must_stay=must_stay,
            has_changed_model=self._keys.tracker.may_have_changed_model(),
            has_ram=self._has_ram_for_models(),
        )
        placed = self._dispatcher.ask(question, actions.Placed)
        self._running.route = placed.route
        return data, placed

    def _has_ram_for_models(self) -> bool:
        plan = self._plan
        if not plan.movable or self._substituter.has_models(plan):
            return True
        loaders = (plan.prompt[node] for node in plan.movable if node in plan.prompt)
        return not memory.find_model_ram_shortage(files.measure_models(*loaders))

    def begin(self) -> None:
        """Is called when ComfyUI has made its progress registry, and has computed the keys of its cache."""
        self._has_keys = True
        progress.add_progress_handler(self)
        if note := self._substituter.served.describe_repetition(self._cache.get_local):
            self._dispatcher.post(events.Noted(note))
        self._offer_outputs()
        self._stamp_workflow()

    def suspend(self) -> None:
        """Is called when another prompt takes over, which may then use this one's cached outputs."""
        if self._has_keys:
            self._record_outputs()

    def resume(self) -> None:
        self._dispatcher.effects.await_freed_gpus()  # Other prompts' jobs may have taken this one's GPUs.
        self._substituter.served.begin(self._item.prompt, self._item.outputs, self._plan)

    def _record_outputs(self) -> None:
        if self._adoption is not None:
            self._running.fallback_reason = self._adoption.reason
        self._substituter.record(self._plan, self._substitution, bool(self._running.fallback_reason), self._cache)
        self._offer_outputs()

    def end(self) -> None:
        self._record_outputs()
        if self._running.times.has_sampled_only_in_comfyui:  # The tab would show an older image as the last one.
            endpoint_state.cluster.last_image = None

    async def run_node(self, node: str, call: Call, instance: Any, inputs: Inputs) -> Any:
        """Returns the result of ComfyUI's get_output_data."""
        is_separate = self._substitution is not None and node in self._substitution.separate
        held = None if is_separate else self._held.get(self._plan.digests.get(node, ""))
        outputs = held.outputs if held is not None and local.is_current(held, self._item.prompt[node], inputs) else None
        uses_model = node in self._plan.digests and not self._plan.objects.isdisjoint(
            graph.links(self._item.prompt[node]).values()
        )
        with self._running.times.timing(node, inputs, uses_model, is_precomputed=outputs is not None):
            if outputs is not None:
                return outputs, {}, False, False
            self._computed.add(node)
            result = await self._compute_or_stop(node, call, instance, inputs)
        if self._plan.movable and node in self._plan.loaders and node not in self._running.first_run.reused:
            with logging_errors():
                job = self._plan.find_job() or NO_JOB
                if job.has_unknown_work and self._stepped_node != node and not self._running.gpu:
                    self._dispatcher.post(events.StepMade(node, 1, 1))  # It has no progress bar.
                self._dispatcher.post(self._describe_sampling(node))
                if self._plan.is_video and (note := self._running.times.describe_run(node).kernel_note):
                    self._dispatcher.post(events.Noted(note))
                self._stamp_workflow()
                self._show_local_sampling(node)
        return result

    def _show_local_sampling(self, sampler: str) -> None:
        """Shows the sentence below a sampler that ComfyUI has computed. Other GPUs' samplings have shown their own."""
        timed = self._running.times.nodes.get(sampler)
        if timed is None or timed.shares or self._find_origin(sampler)[0] != HERE:
            return
        reason = self._running.fallback_reason if self._has_returned else self._adoption and self._adoption.reason
        warnings = [f"computed with ComfyUI's own model: {reason}"] if reason else []
        late.show("\n".join([*warnings, wording.describe_origin([wording.THIS_GPU], timed.seconds)]))

    def _describe_sampling(self, sampler: str) -> events.SamplingEnded:
        place, engine = self._find_origin(sampler)
        shared = self._shared.get(sampler)
        if shared is None or not shared.is_divided or place != HERE:
            shares = self._running.times.describe_run(sampler).shares if place == TOGETHER else ""
            return events.SamplingEnded(sampler, place, engine, shares=shares)
        return events.SamplingEnded(sampler, place, engine, shared.partner, shared.has_replaced_partner)

    def _find_origin(self, sampler: str) -> tuple[str, Engine]:
        """Returns the place and the engine that have computed a sampler."""
        placement = self.placement
        if placement is None or sampler not in placement.on_cluster:
            is_mixed = self._has_returned and self._running.first_run.reused - self._plan.sampled
            return HERE, Engine.AGENT if is_mixed else Engine.COMFYUI  # See origins.AFTER_FAILURE.
        if self._adoption is not None and self._adoption.reason:
            return HERE, Engine.AGENT
        return placement.gpu or TOGETHER, placement.engine

    def _stamp_workflow(self) -> None:
        """Adds the ids of the samplers' GPUs to the workflow that ComfyUI writes into saved images, if it has one."""
        extra = origins.find_workflow_extra(self._item.extra_data)
        if extra is None:
            return
        if stamps := self._dispatcher.query(route_view.list_stamps):
            extra[origins.STAMP_KEY] = stamps
        else:  # An opened image has brought its own ids.
            extra.pop(origins.STAMP_KEY, None)

    async def _adopt_or_call(self, node: str, call: Call, instance: Any, inputs: Inputs) -> Any:
        if self._video_cause is not None and self._can_return:
            self._check_group(node)
        if self._adoption is None:
            return await call(instance, inputs)
        return await self._adoption.run(node, call, instance, inputs)

    def _check_group(self, node: str) -> None:
        """A picked video returns without a check, but not to a model that has failed one."""
        household = self._dispatcher.query(lambda state: state.household)
        if self._video_cause is Cause.SPEED:
            self._dispatcher.checks.group.verify(self._item, node, household, self._read_output)
        else:
            self._dispatcher.checks.group.refuse_failed(self._item, node, household)

    def _read_output(self, link: graph.Link) -> Any:
        node, socket = link
        return self._cache.get_local(node).outputs[socket][0]

    async def _compute_or_stop(self, node: str, call: Call, instance: Any, inputs: Inputs) -> Any:
        """Interrupts the run if another route should take the prompt. ComfyUI then logs no error, and sends none."""
        is_moved = self._substitution is not None and node in self._substitution.moved
        can_return = self._can_return and is_moved
        waiter = endpoint_state.waiter
        watched = waiter.watching(self._explain_gpu_loss) if is_moved else contextlib.nullcontext()
        try:
            with watched, waiter.disabled() if can_return else contextlib.nullcontext():
                return await self._compute(node, call, instance, inputs)
        except (comfy.model_management.InterruptProcessingException, Unavailable):
            raise
        except Exception as error:
            if can_return and not self._running.first_run.find_obstacle():
                gpu = self.placement.gpu if self.placement else ""
                self._return_to_comfyui(node, restart.describe_cause(error, gpu))
            elif not self._leave_full_gpu(node, error):
                raise
        raise comfy.model_management.InterruptProcessingException  # The error's frames would keep the node's tensors.

    def _explain_gpu_loss(self) -> str:
        return self._dispatcher.query(lambda state: state.running.gpu_loss if state.running else "")

    def _return_to_comfyui(self, node: str, reason: str) -> None:
        name = graph.describe_node(self._item.prompt, node)
        log.warning("distorch: the prompt restarts with ComfyUI's own models after a failure of %s: %s", name, reason)
        self._running.fallback_reason = reason
        self._running.restart = Restart(None, reason)

    def _leave_full_gpu(self, node: str, error: Exception) -> bool:
        """Returns whether other GPUs take the prompt after an error. It raises a new one if it has advice to add."""
        is_full = restart.is_out_of_memory(error)
        earlier = self._earlier
        if earlier is not None and earlier.route is not None and (is_full or isinstance(error, ClusterError)):
            text = f"It could not restart on {name_place(earlier.route.place)} either: {error}"
            raise comfy.model_management.OOM_EXCEPTION(f"{earlier.cause}\n\ndistorch: {text}") from error
        first_run = self._running.first_run
        value = self._item.prompt.get(node)  # A node of an expansion is not in the prompt.
        uses_model = value is not None and restart.takes_model(self._plan, value, first_run.builders)
        if not is_full or not uses_model or self._running.route.is_required:
            return False
        obstacle = Reason.HAS_RESTARTED() if earlier else first_run.find_obstacle()
        question = functools.partial(events.MemoryExhausted, obstacle, node=node)
        reply = self._dispatcher.await_route(question)
        if isinstance(reply, actions.RouteChosen):
            self._running.restart = Restart(reply.route, str(error))
        elif reply.text:
            raise comfy.model_management.OOM_EXCEPTION(f"{error}\n\ndistorch: {reply.text}") from error
        return self.wants_restart

    async def _compute(self, node: str, call: Call, instance: Any, inputs: Inputs) -> Any:
        first_run = self._running.first_run
        if self._earlier is not None:  # An adopted result goes first, because the job's later nodes have used it.
            call = functools.partial(first_run.reuse, node, self._earlier.cause, call)
        call = functools.partial(self._adopt_or_call, node, call)
        if self._earlier is None and self._plan.movable:
            call = functools.partial(first_run.record, node, call)
        counted = self._counter.counting() if self._counter else contextlib.nullcontext()
        with call_cache.handling(self._find_handler(node)), counted:
            return await call(instance, inputs)

    def _find_handler(self, node: str) -> call_cache.Handler | None:
        if node in self._shared:
            return self._shared[node].handle
        return None if self._reference is None else functools.partial(self._reference.handle, node)

    def start_handler(self, node_id: str, state: Any, prompt_id: str) -> None:
        if self._is_cancelled:  # The wait has taken the interrupt flag.
            comfy.model_management.interrupt_current_processing()
        if self._is_cancelled or self.is_evaluating or node_id not in self._plan.loaders:
            return
        self.is_evaluating = True
        try:
            self._offer_outputs()
            self._dispatcher.read_queue()  # The planning thread may be waiting for the cluster.
            for item in self._dispatcher.ask(events.SamplingBegan(), actions.ComputeInputs).items:
                missing = self._dispatcher.query(functools.partial(State.list_missing_inputs, item=item))
                self._compute_inputs(item, missing, node_id)
        except comfy.model_management.InterruptProcessingException:
            comfy.model_management.interrupt_current_processing()  # for the sampler, which reports it
        except Exception:  # ComfyUI would report it as an error of the running sampler
            log.exception("distorch: cannot prepare the queued prompts; ComfyUI computes them itself")
        finally:
            self.is_evaluating = False

    @logging_errors()
    def update_handler(self, node_id: str, value: float, max_value: float, *args: Any, **kwargs: Any) -> None:
        if not self.is_evaluating:
            self._stepped_node = node_id
            self._running.times.record_step(node_id, value, max_value)
        has_own_steps = self._running.reader is None and not (self._running.gpu and self._has_returned)
        if not self.is_evaluating and node_id in self._plan.loaders and has_own_steps:
            gpus = list(self._running.times.describe_run(node_id).gpus)
            self._dispatcher.post(events.StepMade(node_id, value, max_value, gpus))

    def _find_local(self, node: str) -> Outputs | None:
        """Returns the cached outputs of a running prompt's node, under the key that it has in the user's prompt."""
        found = self._substitution
        name = found.copies.get(node) if found is not None and node in found.separate else node
        entry = None if name is None else self._cache.get_local(name)
        return None if entry is None else entry.outputs

    def _offer_outputs(self) -> None:
        """Gives the dispatcher the data that has been computed so far. A queued prompt may have the same nodes."""
        found = {}
        for node in self._plan.shareable:
            digest = self._plan.digests[node]
            entry = self._cache.get_local(node) if self._plan.mode is Mode.SHARED else None
            outputs = self._find_local(node) if entry is None else entry.outputs
            if outputs is not None and digest not in self._offered:
                found[digest] = local.make_held(outputs, self._plan.input_sockets.get(node, ()))
        self._offered.update(found)
        self._dispatcher.post(events.OutputsHeld(found))

    def _hold(self, item: Queued, node: str, held: Held) -> None:
        self._dispatcher.post(events.OutputsHeld({item.plan.digests[node]: held}, is_of_running=False))

    def _compute_inputs(self, item: Queued, nodes: Collection[str], sampler: str) -> None:
        """Runs some of a prompt's nodes that no child can. A model that they need is loaded, and none is in use."""
        call = functools.partial(execution.get_output_data, local.NO_PROMPT, sampler)
        evaluator = Evaluator(
            item.prompt, {}, call, functools.partial(self._find_known, item), functools.partial(self._keep, item)
        )
        for node in nodes:
            reason = f"the output of {graph.describe_node(item.prompt, node)} is not plain data"
            try:
                outputs = local.run_now(evaluator.evaluate(node))
                held = self._held.get(item.plan.digests[node])
                if held is None or not item.plan.input_sockets[node] <= (held.sockets or frozenset()):
                    self._hold(item, node, local.make_held(outputs, item.plan.input_sockets[node]))
            except Unavailable as e:
                reason = str(e)
            except comfy.model_management.InterruptProcessingException:
                raise
            except Exception as e:  # ComfyUI reports the error at the prompt's turn
                reason = f"{graph.describe_node(item.prompt, node)} failed before its turn ({e!r})"
            self._dispatcher.post(events.InputUnavailable(item, node, reason))  # The core knows if it has arrived.

    def _find_known(self, item: Queued, node: str) -> Outputs | None:
        digest = item.plan.digests[node]
        kind = item.plan.classes[node]
        twin = next((own for own, known in self._plan.digests.items() if known == digest), None)
        if self._has_keys and twin is not None and (outputs := self._find_local(twin)) is not None:
            return outputs
        if held := self._held.get(digest):
            return held.outputs
        if not kind.is_pure:
            raise Unavailable(item.describe_impure(node))
        name = graph.describe_node(item.prompt, node)
        sources = graph.links(item.prompt[node]).values()
        if any(source == node for source, _ in item.plan.objects) and item.plan.objects.isdisjoint(sources):
            raise Unavailable(f"{name} loads a model that ComfyUI has not loaded yet")
        return None

    def _keep(self, item: Queued, node: str, inputs: Inputs, outputs: Outputs) -> None:
        """Keeps the work of a model, and the job's inputs. So a text is encoded once, and an upload is read once."""
        value = item.prompt[node]
        kind = item.plan.classes[node]
        uses_model = not item.plan.objects.isdisjoint(graph.links(value).values())
        if (uses_model or node in item.plan.input_sockets) and not kind.may_change and not kind.is_output:
            is_shareable = node in item.plan.shareable
            sockets = local.find_data_sockets(outputs) if is_shareable else None
            self._hold(item, node, Held(outputs, sockets, inputs, files.stamp(value)))


def _adopt_outputs(placement: Placement, data: JobData) -> Placement:
    """Returns the placement with the user's loaders. The job's nodes before the first sampler have usually run."""
    assert data.results is not None
    nodes = placement.on_cluster & data.adoptable
    adoptable = frozenset(node for node in nodes if not data.results.is_left_out(node))
    return dataclasses.replace(placement, adoptable=adoptable)


def _ask(request: Callable[[], T]) -> T | None:
    """Returns the result of requests to the cluster, or None if they fail or take long."""
    thread = concurrent.futures.ThreadPoolExecutor(1, "distorch-ask")
    try:
        return thread.submit(request).result(ASK_SECONDS)
    except Exception as e:
        log.debug("distorch: the cluster does not answer before a prompt: %r", e)
        return None
    finally:
        thread.shutdown(wait=False)
