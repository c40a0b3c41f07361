# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""What ComfyUI's execution thread does for one prompt: it replays the prompt's job, and prepares later jobs."""

from __future__ import annotations

import concurrent.futures
import functools
import logging
from collections.abc import Callable, Iterable
from typing import Any, TypeVar

import comfy.model_management
import execution
from comfy_execution import progress

from ..forwards import replicas
from ..forwards import state as forwards_state
from ..prompts import graph
from ..prompts.plan import INPUT_NODE, Mode
from . import files, local, machines
from .dispatcher import Dispatcher
from .fallback import Call, Fallback
from .local import Evaluator, Held, Inputs, Outputs, Unavailable
from .pool import Job
from .queued import Queued, Running
from .replay import Replay
from .substituter import Substituter
from .substitution import Placement, Substitution

log = logging.getLogger("distorch")

ASK_SECONDS = 3.0  # for the cluster to answer before a prompt begins without it

T = TypeVar("T")


class Turn(progress.ProgressHandler):
    """Follows the running prompt through ComfyUI's progress registry."""

    def __init__(self, dispatcher: Dispatcher, substituter: Substituter, running: Running, cache: Any) -> None:
        super().__init__("distorch-lookahead")
        self._dispatcher, self._substituter, self._cache = dispatcher, substituter, cache
        self._running, self._item, self._plan = running, running.item, running.item.plan
        self._substitution: Substitution | None = None
        self._fallback: Fallback | None = None
        self.is_evaluating = False  # the nodes that run belong to a queued prompt

    @property
    def running(self) -> Running:
        return self._running

    def prepare(self, must_stay: bool = False) -> graph.Prompt:
        """Takes the prompt's job, and returns the prompt that ComfyUI runs. must_stay keeps ComfyUI's loaders."""
        job = self._take_job()
        if self._item.run_on and not self._plan.targets and self._plan.obstacle:
            self._report_local(self._plan.obstacle)
        placement = self._choose_placement(job) if self._plan.moves and self._plan.targets and not must_stay else None
        if placement is not None:
            self._substitution = self._substituter.substitute(self._item, placement)
            self._fallback = Fallback(self._item, self._substitution, self._cache)
        prompt = self._substituter.make_prompt(self._item, self._substitution)
        job = job if placement is not None or not self._plan.moves else None
        self._running.times.is_substituted = placement is not None
        self._running.times.first_step_ahead = job.pace.first_step if job is not None and job.pace.done else None
        replay = None
        if job is not None or placement is not None and placement.machine:
            replay = Replay(self._dispatcher, job, placement.machine if placement else "", self._describe_difference())
        self._dispatcher.serve(self._running, replay)
        forwards_state.forward_cache.handler = replay
        return prompt

    def drop_substitution(self, reason: str) -> None:
        """Is called if ComfyUI runs the user's prompt after all, although prepare has rewritten it."""
        if self._substitution is not None:
            self._running.fallback_reason = reason
            self._running.times.is_substituted = False
            self._substitution = None
            self._fallback = None
            self._report_local(reason)

    def _report_local(self, cause: str) -> None:
        self._dispatcher.report(f"ComfyUI computes this prompt itself, because {cause}")

    def _describe_difference(self) -> str:
        """Continues a line that ends with the name of the PC that computed in ComfyUI's place."""
        if (found := self._substitution) is None:
            return ""
        text = ", which rounds differently" + (f" and does not apply {', '.join(found.dropped)}" if found.dropped else "")
        if not self._plan.loaders.keys() <= found.placement.on_cluster:  # Run on would compute all samplers there
            return f"{text}; another sampler of this prompt ran elsewhere"
        return f'{text}; to repeat it, open its workflow and press "Run on {found.placement.machine}" in the distorch tab'

    def _take_job(self) -> Job | None:
        job = self._dispatcher.find_usable_job(self._running)
        if job is None or self._item.run_on:
            return None
        revisions = _ask(lambda: files.read_revisions(job.cut.prompt))
        if revisions is None:
            self._report_local(f"the cluster has not confirmed that {job.machine} used the current model files")
        elif revisions != job.revisions:
            self._report_local("a model of this prompt was replaced after it was sampled ahead")
        return job if revisions == job.revisions else None

    def _choose_placement(self, job: Job | None) -> Placement | None:
        chosen, nodes = self._item.run_on, self._plan.child_prompt
        if self._plan.mode is not Mode.SHARED and not chosen:
            return Placement(job.machine, job.excludes, _leave_out_inputs(job.list_nodes(), nodes)) if job else None
        household = _ask(lambda: machines.read_household(machines.list_nodes())) or machines.Household()
        if chosen in household.others or household.others and not chosen:
            return Placement(chosen, household.list_excludes(chosen) if chosen else household.excluded, _leave_out_inputs(nodes, nodes), bool(chosen))
        cause = f"{chosen} is unknown, paused, excluded or unreachable" if chosen else "no other PC answers"
        self._report_local(cause)
        return None

    def begin(self) -> None:
        """Is called when ComfyUI has made its progress registry, and has computed the keys of its cache."""
        progress.add_progress_handler(self)
        if note := self._substituter.served.describe_repetition(self._cache.get_local):
            self._dispatcher.report(note)
        self._offer_outputs()

    def end(self) -> None:
        forwards_state.forward_cache.handler = None
        reason = self._running.fallback_reason = self._fallback.reason if self._fallback else self._running.fallback_reason
        self._substituter.record(self._plan, self._substitution, bool(reason), self._cache)
        self._offer_outputs()
        if self._plan.mode is not Mode.OTHER_PCS and not self._plan.is_empty:
            self._dispatcher.set_parts(machines.find_parts(self._plan.child_prompt, self._cache))

    async def run_node(self, node: str, call: Call, instance: Any, inputs: Inputs) -> Any:
        """Returns the result of ComfyUI's get_output_data."""
        held = self._dispatcher.held.get(self._plan.digests.get(node, ""))
        outputs = held.outputs if held is not None and held.answers(self._item.prompt[node], inputs) else None
        uses_model = node in self._plan.digests and not self._plan.objects.isdisjoint(graph.links(self._item.prompt[node]).values())
        with self._running.times.timing(node, inputs, uses_model, is_precomputed=outputs is not None):
            return await self._compute(node, call, instance, inputs) if outputs is None else (outputs, {}, False, False)

    async def _compute(self, node: str, call: Call, instance: Any, inputs: Inputs) -> Any:
        if self._fallback is None:
            return await call(instance, inputs)
        job = self._running.replay and self._running.replay.job
        left_out = job.cut.prompt.keys() - job.finished if job and job.error and job.finished and self._plan.mode is Mode.OTHER_PCS else ()
        return await self._fallback.run(node, call, instance, inputs, left_out)

    def start_handler(self, node_id: str, state: Any, prompt_id: str) -> None:
        if self.is_evaluating or node_id not in self._plan.loaders:
            return
        self.is_evaluating = True
        try:
            self._offer_outputs()
            self._dispatcher.begin_sampling()
            for item in self._dispatcher.find_missing_inputs():
                self._compute_inputs(item, node_id)
        except comfy.model_management.InterruptProcessingException:
            comfy.model_management.interrupt_current_processing()  # for the sampler, which reports it
        except Exception:  # ComfyUI would report it as an error of the running sampler
            log.exception("distorch: cannot prepare the queued prompts; ComfyUI computes them itself")
        finally:
            self.is_evaluating = False

    def update_handler(self, node_id: str, value: float, max_value: float, *args: Any, **kwargs: Any) -> None:
        if not self.is_evaluating:
            self._running.times.record_step(node_id, value, max_value)
        if not self.is_evaluating and node_id in self._plan.loaders and self._running.replay is None:
            self._dispatcher.record_step(self._running, node_id, value, max_value, replicas.last_sampling_targets())

    def _find_local(self, node: str) -> Outputs | None:
        """Returns the cached outputs of a running prompt's node, under the key that it has in the user's prompt."""
        found = self._substitution
        name = found.copies.get(node) if found is not None and node in found.separate else node
        entry = None if name is None else self._cache.get_local(name)
        return None if entry is None else entry.outputs

    def _offer_outputs(self) -> None:
        """Gives the dispatcher the data that has been computed so far. A queued prompt may have the same nodes."""
        found = {}
        for node in {*self._plan.shareable, *self._plan.list_conditionings()}:  # the cluster may yet refuse an encoder
            digest = self._plan.digests[node]
            entry = self._cache.get_local(node) if self._plan.mode is Mode.SHARED else None
            outputs = self._find_local(node) if entry is None else entry.outputs
            if outputs is not None and digest not in self._running.offered:
                found[digest] = Held(outputs, local.find_data_sockets(outputs))
        self._dispatcher.offer(self._running, found)

    def _compute_inputs(self, item: Queued, sampler: str) -> None:
        """Runs the nodes of a queued prompt that need a local model. That model is loaded now, and no other is in use."""
        call = functools.partial(execution.get_output_data, local.NO_PROMPT, sampler)
        evaluator = Evaluator(item.prompt, {}, call, functools.partial(self._find_known, item), functools.partial(self._keep, item))
        for node in item.cut(self._dispatcher.held).missing:
            reason = ""
            try:
                outputs = local.run_now(evaluator.evaluate(node))
                if item.plan.digests[node] not in self._dispatcher.held:
                    self._dispatcher.hold(item.plan.digests[node], Held(outputs, local.find_data_sockets(outputs)))
            except Unavailable as e:
                reason = str(e)
            except comfy.model_management.InterruptProcessingException:
                raise
            except Exception as e:  # ComfyUI reports the error at the prompt's turn
                reason = f"{graph.describe_node(item.prompt, node)} failed before its turn ({e!r})"
            if node in item.cut(self._dispatcher.held).missing:
                self._dispatcher.give_up_input(item, node, reason or f"the output of {graph.describe_node(item.prompt, node)} is not plain data")

    def _find_known(self, item: Queued, node: str) -> Outputs | None:
        digest, kind = item.plan.digests[node], item.plan.classes[node]
        twin = next((own for own, known in self._plan.digests.items() if known == digest), None)
        if twin is not None and (outputs := self._find_local(twin)) is not None:
            return outputs
        if held := self._dispatcher.held.get(digest):
            return held.outputs
        if not kind.is_pure:
            raise Unavailable(item.describe_impure(node))
        name, sources = graph.describe_node(item.prompt, node), graph.links(item.prompt[node]).values()
        if any(source == node for source, _ in item.plan.objects) and item.plan.objects.isdisjoint(sources):
            raise Unavailable(f"{name} loads a model that ComfyUI has not loaded yet")
        return None

    def _keep(self, item: Queued, node: str, inputs: Inputs, outputs: Outputs) -> None:
        """Keeps the work of a model, so that a text is not encoded again at its turn."""
        value, kind = item.prompt[node], item.plan.classes[node]
        if not item.plan.objects.isdisjoint(graph.links(value).values()) and not kind.may_change and not kind.is_output:
            sockets = local.find_data_sockets(outputs) if node in item.plan.shareable else None
            self._dispatcher.hold(item.plan.digests[node], Held(outputs, sockets, inputs, files.stamp(value)))


def _leave_out_inputs(nodes: Iterable[str], child_prompt: graph.Prompt) -> frozenset[str]:
    return frozenset(node for node in nodes if child_prompt[node]["class_type"] != INPUT_NODE)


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
