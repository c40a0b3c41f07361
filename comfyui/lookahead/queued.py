# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""A prompt as the dispatcher sees it, and the request that a child gets for it."""

from __future__ import annotations

import dataclasses
from collections.abc import Mapping, Sequence
from typing import TYPE_CHECKING, Any

from ..host import progress
from ..prompts import graph, plan
from ..prompts.graph import Prompt
from ..prompts.plan import Cut, Mode, Plan
from . import memory, payload, substitution
from .channel import Message
from .forecast import Pace
from .pool import Job

if TYPE_CHECKING:
    from ..gain.timing import PromptTime
    from .local import Held
    from .replay import Replay

RUN_ON_KEY = "distorch_run_on"  # in a prompt's extra_data: the other PC that must compute it
CHECK_KEY = "distorch_check"  # in a prompt's extra_data, for Check with my workflow: the unknown node classes that it may repeat
EVERY_PC = "*"  # the run_on of such a prompt, which is neither sampled ahead nor shared
SHARED_KEYS = ("extra_pnginfo",)  # of extra_data, which nodes read. The others may hold a user's credentials.


@dataclasses.dataclass(eq=False)
class Queued:
    """A prompt in ComfyUI's queue, the running one, or the one that Run would queue."""

    id: str
    number: float
    prompt: Prompt
    plan: Plan
    extra_data: dict[str, Any]
    outputs: Sequence[str] = ()
    is_refused: bool = False  # a job for it failed, or could not be made
    unavailable: set[str] = dataclasses.field(default_factory=set)  # those of Plan.inputs that ComfyUI cannot compute early
    _cut: tuple[tuple[set[str], set[str]], Cut] | None = None  # the latest one, with its held and unavailable nodes

    @property
    def run_on(self) -> str:
        return find_run_on(self.extra_data)

    def list_classes(self) -> set[str]:
        return {value["class_type"] for value in self.prompt.values()}

    def cut(self, held: Mapping[str, Held]) -> Cut:
        def is_held(node: str) -> bool:
            found = held.get(self.plan.digests[node])
            return found is not None and found.sockets is not None and self.plan.shareable[node] <= found.sockets

        key, known = (set(filter(is_held, self.plan.shareable)), set(self.unavailable)), self._cut
        if known is None or known[0] != key:  # each plan asks for every prompt, and takes the interpreter from the sampler
            known = self._cut = key, self.plan.cut(key[0].__contains__, key[1])
        return known[1]

    def list_impossible_inputs(self, held: Mapping[str, Held], earlier: set[str]) -> list[tuple[str, str]]:
        """Returns the inputs that ComfyUI could compute early only by running a node with side effects, and that node.

        earlier has the digests of the nodes that ComfyUI runs for the prompts before this one.
        """
        if not self.plan.inputs:
            return []
        known, digests, found = {*earlier, *held}, self.plan.digests, []
        for node in self.cut(held).missing:
            # Only a lazy node can tell which of its inputs would run.
            changed = graph.ancestors(self.prompt, [node], lambda n: digests[n] in known or self.plan.classes[n].is_lazy)
            impure = (other for other in changed if digests[other] not in known and not self.plan.classes[other].is_pure)
            found += [(node, self.describe_impure(other)) for other in impure][:1]
        return found

    def describe_impure(self, node: str) -> str:
        reason = self.plan.classes[node].obstacle or "must run before a model in ComfyUI, and may have side effects"
        return f"{graph.describe_node(self.prompt, node)} {reason}"

    def describe(self, machine: str, state: str, step: int, steps: int) -> dict[str, Any]:
        """Returns its entry in the sidebar."""
        label = progress.find_prompt(self.prompt, next(iter(self.plan.loaders), None))[: progress.LABEL_CHARACTERS]
        return {"id": self.id, "number": self.number, "label": label, "machine": machine, "state": state, "step": step, "steps": steps}


@dataclasses.dataclass(eq=False)
class Running:
    item: Queued
    pace: Pace
    times: PromptTime
    began: float = 0.0
    replay: Replay | None = None  # set if a job or another PC computes its forwards
    offered: set[str] = dataclasses.field(default_factory=set)  # the digests of its nodes that have run
    has_declined_job: bool = False
    fallback_reason: str = ""  # why it left the cluster
    local_reason: str = ""  # why no other PC has sampled it, if that turns out to be so

    @property
    def job(self) -> Job | None:
        """The job that answers its forwards, until one has missed."""
        return self.replay.job if self.replay is not None and self.replay.is_replaying else None


def is_check(extra_data: dict[str, Any]) -> bool:
    return isinstance(extra_data.get(CHECK_KEY), list)


def find_run_on(extra_data: dict[str, Any]) -> str:
    name = EVERY_PC if is_check(extra_data) else extra_data.get(RUN_ON_KEY)
    return name if isinstance(name, str) else ""


def make_request(item: Queued, job: Job, sent: Mapping[str, list[Any]], payloads: payload.Cache) -> tuple[Message, dict[str, bytes]]:
    """Returns a job's request, and the outputs of its sent nodes by the digests of their content."""
    found, prompt, inputs = item.plan, dict(job.cut.prompt), {}
    for node, outputs in sent.items():
        used: list[list[Any]] = [values if socket in found.shareable[node] else [] for socket, values in enumerate(outputs)]
        digest, data = payloads.encode(used, f"the output of {graph.describe_node(item.prompt, node)}")
        prompt[node], inputs[digest] = graph.with_inputs(prompt[node], {"digest": digest}), data
    payloads.keep_only(inputs)
    for node in found.moves.keys() & plan.find_cluster_loaders(prompt).keys():
        prompt[node] = substitution.place_loader(prompt[node], found.mode, job.excludes)
    takes_models = [node for node, value in prompt.items() if not found.objects.isdisjoint(graph.links(value).values())]
    sources = {source for value in prompt.values() for source, _ in graph.links(value).values()}
    final = (node for node in job.cut.targets if node not in sources and node not in found.loaders and found.classes[node].is_pure)
    request = {
        **make_bare_request(item, prompt, job.cut.targets),
        "machine": "" if found.mode is Mode.OTHER_PCS else job.machine,
        "sampled": sorted(found.sampled & prompt.keys()),
        "final": {node: f"{found.kind} {node}" for node in final},
        "saving": [node for node in prompt if found.classes[node].is_output and node not in takes_models],
        "unexpandable": takes_models if found.moves else [],
    }
    return request, inputs


def make_loading_request(item: Queued) -> Message:
    """Returns a request that only runs the loaders of an explicit workflow, so that the first job need not."""
    loaders = plan.find_cluster_loaders(item.plan.child_prompt)
    loaders = {node: value for node, value in loaders.items() if not graph.links(value)}
    return make_bare_request(item, loaders, list(loaders))


def make_bare_request(item: Queued, prompt: Prompt, targets: list[str]) -> Message:
    return {
        "prompt": prompt,
        # ComfyUI's execution thread may add keys to the nodes meanwhile.
        "original": {node: {key: part for key, part in value.copy().items() if key != "is_changed"} for node, value in item.prompt.items()},
        "targets": targets,
        "extra_data": {key: item.extra_data[key] for key in SHARED_KEYS if key in item.extra_data},
        "own_model_bytes": item.plan.own_model_bytes,
        "gpu_bytes": memory.count_gpu_bytes(item.plan.own_model_bytes),
        "machine": "",
        "sampled": [],
        "final": {},
        "saving": [],
        "unexpandable": [],
    }
