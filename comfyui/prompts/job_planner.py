# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""Plans the job that runs a prompt's costly nodes on a worker, with the user's own loaders.

A plan is only a guess. The worker observes which nodes use its GPU, and ComfyUI adopts only the results whose inputs
equal its own. Where a worker cannot run a node, ComfyUI sends that node's data. It imports nothing of ComfyUI.
"""

from __future__ import annotations

import collections
import dataclasses
from collections.abc import Collection, Container, Hashable, Iterable, Mapping

from . import graph, guests, moves
from .dataflow import Dataflow, Model
from .gaps import OBSTACLES as GAP_OBSTACLES
from .gaps import Gaps
from .graph import Prompt, ancestors, links
from .guests import Guest
from .moves import Move
from .plan import INPUT_NODE, JobPlan, WorkerKind, is_chained, make_stand_in, refuse_jobs
from .refusals import NO_SAMPLER, Obstacle, Refusal
from .sockets import RESULT_TYPES, WEIGHT_TYPES

CODE_TYPES = {"SAMPLER", "NOISE"}
MAX_PREPARING_BYTES = 1 << 30  # The child that prepares a guest's data loads no larger model.

Outcome = JobPlan | Refusal


class Planner:
    def __init__(self, flow: Dataflow, listed: Mapping[str, Move], failing: Container[str], offered: Container[str]):
        """listed has the loaders of moves.py's table, and failing the classes that have failed in a child.

        offered has the names of the files that a guest finds on its own PC.
        """
        self._flow = flow
        self._listed = listed
        self._failing = failing
        self._offered = offered
        self._samplers_loaders = {loader for node in flow.samplers for loader in flow.find_samplers_loaders(node)}
        self._loaders = {node for node in flow.order if node in self._samplers_loaders or flow.is_loader(node)}
        self._sampling_links = {link for node in ancestors(flow.prompt, flow.samplers) for link in flow.sources[node]}
        optional = flow.samplers.keys() - flow.needed  # They run only if a lazy node asks for them.
        self._after_optional = graph.find_dependents(flow.prompt, flow.order, optional.__contains__)
        self._inputs: dict[str, Refusal] = {}  # The nodes whose data ComfyUI must send.

    def plan(self, gaps: Mapping[str, Gaps]) -> tuple[dict[WorkerKind, Outcome], dict[str, Outcome]]:
        """Returns the job of each kind of worker, and that of each guest with packs in gaps.

        Guests that accept the same nodes share one object.
        """
        if loop := self._flow.find_pack_loop():
            return refuse_jobs(self._flow.refuse(Obstacle.LOOP, loop)), {}
        blocked = self._block({})
        local = self._build(self._flow.prompt, blocked)
        if isinstance(local, Refusal):
            return refuse_jobs(local), {}
        prompt = self._bypass_saving(local)
        widest = local if prompt is self._flow.prompt else self._build(prompt, blocked)
        assert isinstance(widest, JobPlan)
        by_division: dict[Hashable, Outcome] = {}

        def plan_guest(guest: Guest) -> Outcome:
            division = self._divide(widest, guest)
            key = division.inputs, tuple(division.refused.items())
            if key not in by_division:
                by_division[key] = self._restrict(prompt, widest, blocked, guest, division)
            return by_division[key]

        jobs = {kind: local if kind is WorkerKind.LOCAL else plan_guest(Guest(kind)) for kind in reversed(WorkerKind)}
        return jobs, {gpu: plan_guest(Guest(WorkerKind.WITH_PACKS, each)) for gpu, each in gaps.items()}

    # The following methods decide which nodes stay in ComfyUI.

    def _block(self, refused: Mapping[str, Refusal]) -> dict[str, Refusal]:
        """Returns the nodes whose outputs a worker cannot have: refused, and those with an obstacle before them.

        A pack's costly node stays in ComfyUI too if a node outside the job gets one of its models.
        """
        blocked = dict(refused)
        while True:
            for node in self._flow.order:
                if node not in blocked and node not in self._inputs:
                    self._place(node, blocked)
            if not (sharing := self._list_sharing(self._list_job_nodes(blocked))):
                return blocked
            blocked.update(sharing)

    def _place(self, node: str, blocked: dict[str, Refusal]) -> None:
        flow = self._flow
        if node in flow.looped:
            blocked[node] = flow.refuse(Obstacle.LOOP, flow.looped[node])
        elif refusal := self._find_own_refusal(node):
            (self._inputs if self._is_sent_by_comfyui(node) else blocked)[node] = refusal
        elif refusal := flow.find_blocked_input(node, flow.sources[node], blocked):
            blocked[node] = refusal

    def _find_own_refusal(self, node: str) -> Refusal | None:
        flow = self._flow
        kind = flow.classes[node]
        if any((node, socket) in self._sampling_links for socket in kind.local_sockets):
            return flow.refuse(Obstacle.LOCAL_OUTPUT, node)
        if kind.obstacle:
            return flow.refuse(Obstacle.NODE, node, kind.obstacle)
        return flow.refuse(Obstacle.FAILS_IN_CHILD, node) if flow.prompt[node]["class_type"] in self._failing else None

    def _is_sent_by_comfyui(self, node: str) -> bool:
        """Returns whether the job waits for a node that no worker can run, such as the loader of an upload."""
        flow = self._flow
        is_before_samplers = node in flow.needed and node not in flow.sampled
        is_for_sampling = any((node, socket) in self._sampling_links for socket in flow.sockets[node])
        needs_model = bool(flow.taken[node]) or flow.is_loader(node) or flow.sizes[node] > 0
        return is_before_samplers and is_for_sampling and not needs_model and flow.has_only_data(node)

    def _list_targets(self, blocked: Container[str]) -> list[str]:
        flow = self._flow

        def is_target(node: str) -> bool:
            if node not in flow.needed or node in blocked or node in self._inputs:
                return False
            if flow.classes[node].is_output:
                return node in flow.samplers
            return flow.is_lazy(node) and node in self._after_optional or flow.is_likely_costly(node)

        return list(filter(is_target, flow.order))

    def _list_job_nodes(self, blocked: Collection[str]) -> set[str]:
        needed = ancestors(self._flow.prompt, self._list_targets(blocked), self._inputs.__contains__)
        return set(needed).difference(blocked, self._inputs)

    def _list_used_models(self, node: str) -> frozenset[Model]:
        """Returns the models that a node computes with or saves. A value of an unknown type may only be data."""
        flow = self._flow
        if flow.is_likely_costly(node):
            return flow.taken[node]
        sources = flow.sources[node] if flow.classes[node].is_output else ()
        return frozenset().union(*(flow.find_models(*link) for link in sources if flow.type_of(*link) in WEIGHT_TYPES))

    def _list_sharing(self, in_job: Container[str]) -> dict[str, Refusal]:
        """Returns the packs' costly nodes that share a model with a node outside the job, also through each other.

        Such a node may change that model, and ComfyUI's copy would lack the change.
        """
        flow = self._flow
        takers: dict[Model, list[str]] = collections.defaultdict(list)
        for node in flow.order:
            if node in in_job and not flow.classes[node].is_builtin and flow.is_likely_costly(node):
                for model in flow.taken[node]:
                    takers[model].append(node)
        sharing: dict[str, Refusal] = {}
        outside = [node for node in flow.order if node not in in_job] if takers else []
        while outside:
            user = outside.pop()
            for node in (node for model in self._list_used_models(user) for node in takers.pop(model, ())):
                if node not in sharing:
                    sharing[node] = flow.refuse(Obstacle.SHARED_MODEL, node, graph.describe_node(flow.prompt, user))
                    outside.append(node)
        return sharing

    # The following methods build a job.

    def _build(self, prompt: Prompt, blocked: Mapping[str, Refusal], preparing: Container[str] = ()) -> Outcome:
        """prompt may be from _bypass_saving. preparing are the loaders that a child on this PC runs for a guest."""
        flow = self._flow
        targets = self._list_targets(blocked)
        child_prompt: Prompt = {}
        for node in ancestors(prompt, targets, lambda node: node in blocked or node in self._inputs):
            refusal = self._inputs.get(node) or blocked.get(node)  # Only a lazy node can have a blocked input.
            stand_in = make_stand_in(INPUT_NODE, reason=str(refusal)) if refusal else None
            child_prompt[node] = stand_in or graph.with_inputs(prompt[node], {})
        in_job = child_prompt.keys() - blocked.keys() - self._inputs.keys()
        staying = [node for node in flow.order if node in blocked and node in flow.needed]
        if not (samplers := frozenset(in_job.intersection(flow.samplers))):
            return next((blocked[node] for node in staying if node in flow.samplers), NO_SAMPLER)
        loaders = {
            node: value for node, value in child_prompt.items() if node in self._loaders and node not in preparing
        }
        skippable_patches = self._list_skippable_patches(in_job)
        adoptable = frozenset(node for node in in_job if self._is_adoptable(node, skippable_patches))
        needed = ancestors(child_prompt, targets, flow.is_lazy)
        return JobPlan(
            child_prompt=child_prompt,
            classes=flow.classes,
            targets=tuple(targets),
            samplers=samplers,
            users_loaders=loaders,
            shareable=self._find_shareable(child_prompt, loaders),
            inputs={node: self._inputs[node] for node in needed if node in self._inputs},
            adoptable=adoptable,
            skippable_loaders=self._list_skippable_loaders(in_job),
            has_unknown_work=self._has_unknown_work(in_job, adoptable),
            unshareable=self._find_unshareable(in_job, blocked),
            left_out=next((blocked[node] for node in staying if flow.is_likely_costly(node)), None),
        )

    def _find_shareable(self, child_prompt: Prompt, loaders: Container[str]) -> dict[str, frozenset[int]]:
        """Returns the nodes whose outputs ComfyUI may send, each with the sockets that the job uses.

        A worker encodes a text itself, so that its image does not depend on the prompts that ComfyUI ran before.
        """
        computed_there = graph.find_dependents(child_prompt, child_prompt, loaders.__contains__)
        allowed = (node for node in child_prompt if node not in computed_there or node in self._flow.sampled)
        used: dict[str, set[int]] = collections.defaultdict(set)
        for value in child_prompt.values():
            for source, socket in links(value).values():
                used[source].add(socket)
        return {node: frozenset(used[node]) for node in allowed if self._flow.has_only_data(node)}

    def _find_unshareable(self, in_job: Container[str], blocked: Mapping[str, Refusal]) -> dict[str, Refusal]:
        """Returns the samplers whose models a partner cannot build. ComfyUI sends it the data of earlier samplers."""
        flow = self._flow

        def find_missing(node: str, given: dict[str, str]) -> str:
            if node in self._inputs or node in in_job and node in flow.sampled and flow.has_only_data(node):
                return ""
            if node not in in_job or node in flow.samplers:
                return node
            return "" if flow.is_lazy(node) else next(filter(None, given.values()), "")

        missing = graph.fold(flow.prompt, flow.samplers, find_missing)
        refusals = {}
        for sampler in flow.samplers:
            node = next(filter(None, (missing[source] for source, _ in flow.list_model_links(sampler))), "")
            if not flow.find_diffusion_loaders(sampler):
                refusals[sampler] = flow.refuse(Obstacle.OWN_SAMPLING, sampler)
            elif node in flow.samplers:
                source = graph.describe_node(flow.prompt, node)
                refusals[sampler] = flow.refuse(Obstacle.MODEL_FROM_SAMPLER, sampler, source)
            elif node:
                refusals[sampler] = blocked.get(node) or flow.refuse(Obstacle.NOT_IN_JOB, node)
        return refusals

    def _is_adoptable(self, node: str, skippable_patches: Container[str]) -> bool:
        flow = self._flow
        kind = flow.classes[node]
        if node in flow.samplers:
            return True
        if kind.is_output:
            return False
        if not WEIGHT_TYPES.isdisjoint(flow.list_used_types(node)):
            return self._is_encoding_patch(node) or self._is_computing_patch(node) and node in skippable_patches
        if flow.is_loader(node) and not flow.makes_data(node) and "load" in flow.prompt[node]["class_type"].lower():
            return False  # ComfyUI caches an adoptable node once for each GPU, and would hold its model twice.
        may_load = not kind.is_builtin and (flow.takes_tensor(node) or flow.has_own_model(node))
        return may_load or bool(flow.taken[node])

    def _is_encoding_patch(self, node: str) -> bool:
        """Returns whether a node that returns a model also encodes a text, which another GPU rounds differently."""
        flow = self._flow
        taken = {flow.type_of(*link) for link in flow.sources[node]}
        encodes = "CLIP" in taken and "CONDITIONING" in flow.list_used_types(node) - taken
        return encodes and not flow.classes[node].is_lazy

    def _is_computing_patch(self, node: str) -> bool:
        """Returns whether a pack's node may encode a tensor for a model that it returns, as an IPAdapter does.

        A pipe has the same sockets, but no setting of its own.
        """
        flow = self._flow
        kind = flow.classes[node]
        if kind.is_builtin or kind.is_lazy or kind.is_output or node in flow.sampled:
            return False
        has_setting = not all(map(graph.is_link, flow.prompt[node]["inputs"].values()))
        patches = "MODEL" in flow.list_used_types(node) and bool(flow.find_diffusion_loaders(node))
        return patches and has_setting and flow.takes_tensor(node)

    def _list_skippable_patches(self, in_job: Container[str]) -> set[str]:
        """Returns the nodes of which ComfyUI needs neither the models that they return nor those that they may change.

        ComfyUI caches an adoptable node once for each GPU, so a patch that it had to repeat would hold its weights
        twice.
        """
        flow = self._flow
        used_outside = {model for node in flow.order if node not in in_job for model in self._list_used_models(node)}
        needed: set[str] = set()
        for node in reversed(flow.order):  # Each node comes before its ancestors.
            kind = flow.classes[node]
            is_own = kind.is_builtin and not kind.is_lazy and not kind.is_output
            is_skipped = node in in_job and (is_own or flow.is_likely_costly(node) or self._is_computing_patch(node))
            if node in needed or not is_skipped:
                needed.update(link[0] for link in flow.sources[node] if flow.find_models(*link))
        return {node for node in flow.order if node not in needed and used_outside.isdisjoint(flow.taken[node])}

    def _list_skippable_loaders(self, in_job: Container[str]) -> frozenset[str]:
        """Returns the loaders of models that only the job needs, of a pack's own type and from a named file."""
        flow = self._flow
        needed: set[str] = set()
        for node in flow.order:
            kind = flow.classes[node]
            if node not in in_job or kind.is_lazy or kind.is_output or not WEIGHT_TYPES.isdisjoint(kind.outputs):
                needed.update([node], (model.loader for model in flow.taken[node]))
        unneeded = (node for node in self._samplers_loaders - needed - flow.sampled if node in in_job)
        return frozenset(node for node in unneeded if flow.sizes[node] and not flow.makes_data(node))

    def _has_unknown_work(self, nodes: Iterable[str], adoptable: Container[str]) -> bool:
        flow = self._flow

        def is_unknown(node: str) -> bool:
            kind = flow.classes[node]
            if kind.is_builtin:
                return flow.is_likely_costly(node) and not self._is_known_work(node)
            # Only running such a node shows its cost. A depth estimator has the sockets of a blur.
            may_hide_model = not kind.is_pure and node in adoptable and flow.makes_data(node)
            is_costly = flow.is_likely_costly(node) or self._is_computing_patch(node)
            return may_hide_model or is_costly or self._makes_code(node)

        return any(map(is_unknown, nodes))

    def _is_known_work(self, node: str) -> bool:
        """Returns whether one of ComfyUI's costly nodes samples, encodes or decodes with models of listed loaders."""
        flow = self._flow
        is_sampler = node in flow.samplers
        if flow.classes[node].needs_own_weights or is_sampler and not flow.find_diffusion_loaders(node):
            return False
        loaders = flow.find_diffusion_loaders(node) if is_sampler else (model.loader for model in flow.taken[node])
        return any(loader in self._listed and not self._listed[loader].is_wrapped for loader in loaders)

    def _makes_code(self, node: str) -> bool:
        """Returns whether a pack's node makes an object such as a sampler, or loads a model in an unknown way."""
        used = self._flow.list_used_types(node)
        if moves.has_replacement(self._flow.prompt[node]["class_type"]):
            return False
        return not used.isdisjoint(CODE_TYPES) or not self._flow.taken[node] and not used.isdisjoint(WEIGHT_TYPES)

    # The following methods are about guests.

    def _bypass_saving(self, job: JobPlan) -> Prompt:
        """Returns the prompt with a job's links led around ComfyUI's nodes that save or show a value and pass it on.

        No guest runs those. ComfyUI compares each adopted node's inputs, so it would notice a changed value.
        """
        flow = self._flow
        passed: dict[graph.Link, graph.Link] = {}
        for node in filter(job.runs, job.child_prompt):
            kind = flow.classes[node]
            if kind.is_builtin and kind.is_output and not kind.is_pure and len(kind.outputs) == 1:
                sources = [link for link in flow.sources[node] if flow.type_of(*link) == kind.outputs[0]]
                if len(sources) == 1:
                    passed[node, 0] = passed.get(sources[0], sources[0])

        def bypass(value: graph.Node) -> graph.Node:
            changes = {name: list(passed[link]) for name, link in links(value).items() if link in passed}
            return graph.with_inputs(value, changes)

        return {node: bypass(value) for node, value in flow.prompt.items()} if passed else flow.prompt

    def _divide(self, job: JobPlan, guest: Guest) -> guests.Division:
        return guests.divide(self._flow, job, guest, self._listed, self._offered)

    def _restrict(
        self, prompt: Prompt, widest: JobPlan, blocked: Mapping[str, Refusal], guest: Guest, division: guests.Division
    ) -> Outcome:
        """Returns the job without the nodes that a guest refuses, and without their descendants.

        A child on this PC runs a small refused loader, as far as its model only prepares data. The guest must still get
        each sampler of a listed loader, because the scheduler expects the same steps from every GPU. With gaps, one
        such sampler suffices, because a forecast that is off costs less than an idle GPU.
        """
        if not division.refused:
            return self._adapt(widest, division.inputs)
        flow = self._flow
        lacked = [node for node, refusal in division.refused.items() if refusal.obstacle in GAP_OBSTACLES]
        unused = {*division.refused, *(model.loader for node in lacked for model in flow.taken[node])}
        small = (node for node in unused if flow.sizes[node] <= MAX_PREPARING_BYTES)
        preparing = {node for node in small if node not in self._listed} & self._loaders - self._samplers_loaders
        job = self._build(prompt, blocked, preparing) if preparing else widest
        assert isinstance(job, JobPlan)
        listed = {node for node in widest.samplers if self._listed.keys() & flow.find_diffusion_loaders(node)}
        samplers = listed or widest.samplers
        chained = {node for node in widest.targets if is_chained(flow.prompt[node])}  # They need the guest's model.
        required = chained if lacked else chained | samplers
        while (division := self._divide(job, guest)).refused:
            lost = _spread(job.child_prompt, division.refused)
            blocked = self._block({**lost, **blocked})
            smaller = self._build(prompt, blocked, preparing)
            has_sampler = isinstance(smaller, JobPlan) and not samplers.isdisjoint(smaller.samplers)
            if isinstance(smaller, Refusal) or not has_sampler or not all(map(smaller.runs, required)):
                wanted = chained | samplers
                causes = (lost[node] for node in job.child_prompt if node in lost and node in wanted)
                return next(causes, next(iter(division.refused.values())))
            job = smaller
        return self._adapt(job, division.inputs)

    def _adapt(self, job: JobPlan, guest_inputs: frozenset[str]) -> JobPlan:
        """Returns a job for a guest. Its CPU rounds a resized image differently, so ComfyUI takes that one too."""
        flow = self._flow
        on_guest = set(filter(job.runs, job.child_prompt)).difference(ancestors(job.child_prompt, guest_inputs))

        def is_transforming(node: str) -> bool:
            has_result = not flow.list_used_types(node).isdisjoint(("MASK", *RESULT_TYPES))
            return has_result and flow.takes_tensor(node) and not flow.classes[node].is_output

        return dataclasses.replace(
            job,
            guest_inputs=guest_inputs,
            adoptable=frozenset(node for node in on_guest if node in job.adoptable or is_transforming(node)),
            has_unknown_work=job.has_unknown_work and self._has_unknown_work(on_guest, job.adoptable),
        )


def _spread(prompt: Prompt, refused: Mapping[str, Refusal]) -> dict[str, Refusal]:
    """Returns some refused nodes and all their descendants, each with its cause. A lazy node may choose any input."""
    causes: dict[str, Refusal | None] = graph.fold(
        prompt, prompt, lambda node, given: next(filter(None, given.values()), refused.get(node))
    )
    return {node: cause for node, cause in causes.items() if cause}
