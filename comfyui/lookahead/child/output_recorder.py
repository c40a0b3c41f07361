# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""Sends the outputs of a job's costly nodes to the parent."""

from __future__ import annotations

import contextlib
import dataclasses
import itertools
import os
from collections.abc import Awaitable, Callable, Iterator, Sequence
from typing import Any

import nodes
import torch

from ...cluster import memory_size
from ...forwards import call_cache
from ...forwards.call_cache import Call
from ...host import speed, values
from ...prompts import graph
from ...prompts.call_planner import WEIGHT_TYPES
from ..calls import keys, model_state, reviews
from ..calls import results as call_results
from ..calls.description import COMPILE_WRAPPER, NoKey
from ..core.queued import Inputs, Outputs
from ..driver.hardware import memory
from ..driver.job_data import answers
from ..outputs import description, lineage, results, tracer
from ..outputs.lineage import Traced
from ..protocol import guest, messages
from .call_recorder import Report, send_in_parts
from .direct_calls import DirectCalls, TiledFallback, check_finite
from .fresh_cache import Entry, FreshCache, describe_objects
from .fresh_models import FreshModels, WeightSamples
from .node_watch import Activity, NodeWatch
from .pipe_client import Withheld
from .step_sender import StepSender


class MustStay(Exception):
    """A node must run in ComfyUI. The text completes a sentence that begins with that node."""


@dataclasses.dataclass
class _Run:
    """One node, with what it may change."""

    node: str
    inputs: Inputs
    patchers: list[Any]
    has_pack_code: bool
    is_own: bool  # Its class has only code of ComfyUI or of this pack.
    is_patch: bool  # It comes before the samplers, and may return one of ComfyUI's models.
    is_forced: bool  # It is adopted even if it is cheap. See _follows_proxy and _is_in_loaders_group.
    conditions: results.Conditions | None = None  # It is None if ComfyUI runs the node in any case.
    activity: Activity = dataclasses.field(default_factory=Activity)
    has_changed_modules: bool = False
    has_changed_model: bool = False  # It has changed modules, and the child may still keep that model.
    leaves_state: bool = False  # See results.Result.
    leaves_local_state: bool = False  # That state is in a function, or in an object that ComfyUI has too.
    last_step: list[Any] = dataclasses.field(default_factory=list)


class OutputRecorder:
    """Only the thread that executes nodes uses it."""

    def __init__(
        self,
        node_tracer: tracer.Tracer,
        watch: NodeWatch,
        direct: DirectCalls,
        steps: StepSender,
        report: Report,
        defer: Report | None,
    ) -> None:
        """defer is set in a guest. It sends the results of sampled nodes in the background."""
        self.entries = FreshCache()
        self.models = FreshModels()
        self.watch = watch
        self._tracer = node_tracer
        self._direct = direct
        self._steps = steps
        self._report = report
        self._defer = defer
        self._is_guest = defer is not None
        self._job: messages.JobRequest
        self._kept_objects: set[graph.Link] = set()  # The outputs of this job for which ComfyUI has proxies.
        self._sole_objects: set[graph.Link] = set()  # Those among them that ComfyUI has no RAM to make.
        self._used_models: set[int] = set()  # The ids of the modules with which this job has computed.
        self._forwardable: dict[graph.Link, lineage.Key] = {}  # The data that this job's sampled nodes have sent.
        self._adopted: set[str] = set()  # The nodes whose results this job has sent.
        self._sent_bytes = 0  # In this job.
        self._is_seeded = False  # A node of this job has seeded PyTorch's generators.

    def begin_job(self, job: messages.JobRequest, cache: Any) -> list[str]:
        """Evicts the outdated entries of the cache, and sends the results of the others. Returns the nodes of those."""
        self._job = job
        self._kept_objects = set()
        self._sole_objects = set()
        self._used_models = set()
        self._forwardable = {}
        self._adopted = set()
        self._sent_bytes = 0
        self._is_seeded = False
        results.seed_generators()
        cached = self.entries.begin_job(job["prompt"], cache, job["adoptable"] or ())
        for node, entry in cached.items():
            if entry.result is not None:
                self._send(node, results.name_conditions, entry.conditions)
                self._send_result(node, entry.result)
        return list(cached)

    def forget(self) -> None:
        """Is called when the child has dropped its cache."""
        self.entries = FreshCache()
        self.models.forget()

    def list_left_out(self, node: str) -> list[str]:
        """Returns a finished node and its equals, unless they have a result. That may still be on its way."""
        return [each for each in self.entries.list_equal(node) if each not in self._adopted]

    async def run_node(self, node: str, cls: Any, inputs: Inputs, compute: Callable[[], Awaitable[Any]]) -> Any:
        """Returns the result of compute, which is get_output_data for that node. It raises MustStay."""
        has_model = any(isinstance(value, torch.nn.Module) for value in tracer.list_objects(inputs))
        run = _Run(
            node,
            inputs,
            tracer.list_patchers(inputs),
            has_pack_code=tracer.may_run_pack_code(cls, inputs),
            is_own=tracer.has_only_own_code(cls),
            is_patch=node not in self._job["sampled"] and not WEIGHT_TYPES.isdisjoint(map(str, cls.RETURN_TYPES)),
            is_forced=self._is_in_loaders_group(node) or self._follows_proxy(node, cls),
        )
        is_adoptable = node in (self._job["adoptable"] or ())
        if is_adoptable or run.is_forced:
            try:
                run.conditions = self._read_conditions(node, cls, _with_proxies(inputs))
            except NoKey as error:
                raise MustStay(f"cannot be compared with ComfyUI's, because of {error}") from None
            self._send(node, results.name_conditions, run.conditions)
        name = self._job["prompt"].get(node, {}).get("class_type", "")  # It is empty for a node from an expansion.
        if has_model and not reviews.is_known_node(name, cls):
            self.models.note_receiver(node)
        state = _describe_inputs(inputs) if run.conditions else ("", "")
        generators = results.read_generators() if run.conditions else {}
        tracer.list_visible(cls, inputs)  # That caches the class's inputs, whose menus list folders, before the watch.
        with self._checking_models(run):
            returned = await self._compute(run, compute)
        suspected = run.activity.unsupplied or self.watch.unverified
        if unverified := suspected if run.has_pack_code else run.activity.unverified:
            raise MustStay(f"may depend on {unverified}, which is not one of the job's models")
        if name and not any(returned[2:]):
            entry = self.entries.add(node, returned[0], run.activity.read, has_model, run.has_changed_model)
            entry.is_adoptable = is_adoptable
            for made in (listed.lineage for listed in returned[0] if isinstance(listed, Traced)):
                made.has_used_gpu = run.activity.has_used_gpu
                if made.has_pack_code and not has_model:
                    self.models.require_class(name)
            if self._may_adopt(run, returned[0], returned[1]):
                self._note_state(run, state)
                if self._may_keep_objects(run) or any(map(values.is_data, self._list_connected(node, returned[0]))):
                    self._adopt(run, entry, returned[0], generators)
        self._is_seeded |= run.activity.has_seeded
        return returned

    def _note_state(self, run: _Run, before: tuple[str, str]) -> None:
        """before is the result of _describe_inputs from before the node."""
        assert run.conditions is not None
        after = _describe_inputs(run.inputs)
        run.leaves_local_state = after[0] != before[0] or self._tracer.code.describe() != run.conditions["code"]
        run.leaves_state = run.leaves_local_state or after != before

    def _read_conditions(self, node: str, cls: Any, inputs: Inputs) -> results.Conditions:
        """Hashes no adopted output that only this node receives. Hashing a video takes seconds in each process."""
        links = graph.links(self._job["prompt"][node]).items()
        forwarded = {
            name: link
            for name, link in links
            if name in inputs and link in self._forwardable and self._is_only_receiver(node, link[0])
        }
        identified = {
            name: results.identify_forwarded(inputs[name], self._forwardable[link], link[1])
            for name, link in forwarded.items()
        }
        return {**results.read_conditions(self._tracer, node, cls, {**inputs, **identified}), "forwarded": forwarded}

    def _is_only_receiver(self, node: str, source: str) -> bool:
        """Another node could write into the outputs of source, in either process."""
        sources = set(self.entries.list_equal(source))
        others = (value for other, value in self._job["prompt"].items() if other != node)
        received = (linked for value in others for linked, _ in graph.links(value).values())
        return sources.isdisjoint(itertools.chain(self._job["exported"], received))

    async def _compute(self, run: _Run, compute: Callable[[], Awaitable[Any]]) -> Any:
        job = self._job
        has_own_files = self._is_guest and bool(job["skipped_loaders"])  # The image is then this PC's own.
        has_same_gpu = job["gpu_model"] == memory.identify_gpu_model() != ""
        guard = self._direct.running(has_same_noise=has_own_files or has_same_gpu)
        may_name_paths = run.conditions is not None and not self._is_guest  # Another PC cannot name this one's files.
        texts = [each for listed in run.inputs.values() for each in listed if may_name_paths and isinstance(each, str)]
        is_listed = job["prompt"].get(run.node, {}).get("class_type") in guest.read_node_classes()
        watching = self.watch.watching(texts, may_list=is_listed)
        try:
            with watching as run.activity, guard if run.conditions else contextlib.nullcontext():
                with call_cache.handling(lambda call: self._run_call(run, call)):
                    return await compute()
        except TiledFallback as error:
            if run.node not in job["final"] or run.node in job["returned"]:
                raise
            self._report({"type": "discarded", "id": job["id"], "reason": str(error)}, b"")
            raise Withheld from None

    def _run_call(self, run: _Run, call: Call) -> Any:
        run.activity.has_used_gpu = True
        if call.method != keys.SAMPLING:
            with self._direct.calling(call.method):
                return call.run()
        with self._steps.sending(self._job["id"], run.node, 0) as send_step:

            def keep_step(step: Sequence[Any]) -> None:
                run.last_step = [*step[:2], *step[3:4]]
                send_step(step)

            with self._direct.calling(call.method, _describe_traced_options(call.args[0].model_patcher)):
                return call_results.follow_steps(call, keep_step).run()

    @contextlib.contextmanager
    def _checking_models(self, run: _Run) -> Iterator[None]:
        """Raises MustStay after a node whose change of a model ComfyUI could not compare with its own."""
        weights = WeightSamples(run.patchers if run.has_pack_code else ())
        before = {id(patcher.model): self._tracer.describe_changes([patcher]) for patcher in run.patchers}
        has_ended = False
        try:
            yield
            has_ended = True
        finally:  # A cancelled node may not have undone a temporary change.
            after = {id(patcher.model): self._tracer.describe_changes([patcher]) for patcher in run.patchers}
            changed = {model for model in before if before[model] != after[model]}
            has_written = weights.have_changed()
            run.has_changed_modules = bool(changed)
            is_skipped = run.conditions is not None and run.activity.is_costly and not run.is_patch
            if has_written or changed and (is_skipped or not has_ended or not changed.isdisjoint(self._used_models)):
                self.models.spoil()
            elif changed:
                self.models.require_same_wiring()
                run.has_changed_model = True
        if has_written or changed and is_skipped:
            raise MustStay(f"changes the {'weights' if has_written else 'modules'} of a loaded model")
        if run.activity.has_used_gpu:
            self._used_models.update(before)

    def _may_adopt(self, run: _Run, outputs: Outputs, shown: dict[str, Any]) -> bool:
        """Returns False for a cheap node, and for one before the samplers that shows something or changes modules.

        A guest sends cheap data too. See Plan.for_guest.
        """
        activity = run.activity
        is_worth_sending = activity.is_costly or self._is_guest and all(map(values.is_data, outputs))
        is_sampled = run.node in self._job["sampled"]
        if run.conditions is None or not is_worth_sending and not run.is_forced:
            return False
        if any(shown.values()) or activity.has_sent_message or any(map(os.path.exists, activity.written)):
            if is_sampled:
                raise MustStay("shows or saves its result")
            return False
        return is_sampled or not run.has_changed_modules

    def _may_keep_objects(self, run: _Run) -> bool:
        """Returns whether ComfyUI may skip a node, and get proxies for its objects.

        Before the samplers, that is only worthwhile if ComfyUI may also skip the nodes after it.
        """
        job = self._job
        if run.node in job["sampled"]:
            return True
        if run.leaves_local_state and not run.is_own:
            return False
        if self._is_in_loaders_group(run.node):  # The plan has ensured that only this job needs its objects.
            return True
        group = {run.node}
        for node, value in job["prompt"].items():  # Each node follows its ancestors.
            if node not in job["sampled"] and any(source in group for source, _ in graph.links(value).values()):
                group.add(node)
        names = (job["prompt"][node]["class_type"] for node in group.difference(job["adoptable"] or ()))
        is_needed = not group.isdisjoint(job["exported"])
        return not is_needed and all(tracer.has_only_own_code(nodes.NODE_CLASS_MAPPINGS[name]) for name in names)

    def _list_connected(self, node: str, outputs: Outputs) -> Outputs:
        links = {link for value in self._job["prompt"].values() for link in graph.links(value).values()}
        links.update((node, socket) for socket in self._job["exported"].get(node, ()))
        return [listed for socket, listed in enumerate(outputs) if (node, socket) in links]

    def _adopt(self, run: _Run, entry: Entry, outputs: Outputs, generators: results.Generators) -> None:
        """generators are from before the node."""
        assert run.conditions is not None
        data = [listed if values.is_data(listed) else None for listed in outputs]
        is_sampled = run.node in self._job["sampled"]
        # Another GPU would round the data differently, so ComfyUI takes that even if it must make the objects itself.
        has_objects = not all(map(values.is_data, self._list_connected(run.node, outputs)))
        is_repeated = has_objects and not self._may_keep_objects(run)
        entry.files.update(run.activity.named)
        for socket, listed in enumerate(data):
            if listed is None and not is_repeated:
                proxy = results.make_proxy(None, run.conditions["key"], socket, _with_proxies(run.inputs))
                outputs[socket] = _attach_proxy(outputs[socket], proxy)
        after = results.read_generators()
        of_torch = call_results.list_generators()
        used = [
            name for name in after if after[name] != generators[name] or run.activity.has_seeded and name in of_torch
        ]
        continues_seed = self._is_seeded and not run.activity.has_seeded
        readers = () if self._is_guest else graph.ancestors(self._job["prompt"], [run.node])  # A guest names no path.
        result: results.Result = {
            "outputs": data,
            "is_repeated": is_repeated,
            "files": self.entries.list_files(readers),
            "generators_before": {name: generators[name] for name in used if continues_seed and name in of_torch},
            "generators_after": {name: after[name] for name in used},
            "leaves_state": run.leaves_state,
            "last_step": run.last_step if values.is_data(run.last_step) else [],
        }
        self._check_size(run.node, result)
        if is_sampled:
            check_finite(data)
            sockets = (socket for socket, listed in enumerate(data) if listed is not None)
            self._forwardable.update({(run.node, socket): run.conditions["key"] for socket in sockets})
        else:  # Only these nodes stay in the cache.
            entry.keep(run.conditions, result if run.activity.has_seeded else {**result, "generators_after": {}})
        self._send_result(run.node, result)

    def _check_size(self, node: str, result: results.Result) -> None:
        """Raises MustStay for a result that ComfyUI would refuse, because it would then discard the earlier ones."""
        size = values.count_bytes(result) * len(self.entries.list_equal(node))
        if self._sent_bytes + size > answers.MAX_BYTES:
            limit = memory_size(answers.MAX_BYTES)
            raise MustStay(f"returns {memory_size(size)}, and all results of a job together may have only {limit}")

    def _send_result(self, node: str, result: results.Result) -> None:
        sockets = [
            socket for socket, listed in enumerate(result["outputs"]) if listed is None and not result["is_repeated"]
        ]
        self._kept_objects.update(itertools.product(self.entries.list_equal(node), sockets))
        if self._is_in_loaders_group(node):
            self._sole_objects.update(itertools.product(self.entries.list_equal(node), sockets))
        self._adopted.update(self.entries.list_equal(node))
        self._send(node, results.name_result, result, has_ended=True)

    def _send(self, node: str, make_name: Callable[[str], str], value: Any, has_ended: bool = False) -> None:
        job_id = self._job["id"]
        defer = self._defer if has_ended and node in self._job["sampled"] else None
        report = defer or self._report
        for each in self.entries.list_equal(node):
            name = make_name(each)
            self._sent_bytes += send_in_parts(report, job_id, name, value, is_deferred=defer is not None)
            report(
                {
                    "type": "call",
                    "id": job_id,
                    "node": each,
                    "number": 0,
                    "key": name,
                    "data_key": "",
                    "has_ended": has_ended,
                },
                b"",
            )

    def _is_in_loaders_group(self, node: str) -> bool:
        """Returns whether a node is a loader that ComfyUI skips, or receives an object that stems from one."""
        value = self._job["prompt"].get(node)
        receives_object = value is not None and not self._sole_objects.isdisjoint(graph.links(value).values())
        return receives_object or node in self._job["skipped_loaders"]

    def _follows_proxy(self, node: str, cls: Any) -> bool:
        """Returns whether ComfyUI skips a node even if it is cheap, because it has a proxy for one of its inputs.

        A pack's cheap node may be impure, and a lazy node has other inputs in each process. So ComfyUI runs those after
        it has made their objects itself, unless that would repeat a sampler.
        """
        value = self._job["prompt"].get(node)  # A node that another one has expanded into is not in the job.
        sources = {source for source, _ in self._kept_objects & set(graph.links(value).values())} if value else set()
        if not sources.isdisjoint(self._job["sampled"]):
            return True
        return bool(sources) and tracer.has_only_own_code(cls) and not tracer.is_lazy(cls)


def _has_proxy(listed: list[Any]) -> bool:
    return isinstance(listed, Traced) and listed.proxy is not None


def _with_proxies(inputs: Inputs) -> Inputs:
    """Returns a node's inputs as ComfyUI has them."""
    return {name: isinstance(listed, Traced) and listed.proxy or listed for name, listed in inputs.items()}


def _attach_proxy(listed: list[Any], proxy: Traced) -> Traced:
    """The values keep their own lineage, because ComfyUI has that one too once it has made them itself."""
    if not isinstance(listed, Traced):
        listed = lineage.trace(listed, lineage.Lineage(proxy.lineage.name))
        listed.lineage.obstacle = f"an output of {proxy.lineage.name}, which cannot be compared"
    listed.proxy = proxy
    return listed


def _describe_inputs(inputs: Inputs) -> tuple[str, str]:
    """Returns the state of the objects that ComfyUI has too, and the state of the others."""
    in_both = describe_objects(itertools.filterfalse(_has_proxy, inputs.values()))
    return in_both, describe_objects(filter(_has_proxy, inputs.values()))


def _describe_traced_options(patcher: Any) -> str:
    """Returns the options that torch.compile may build into its graphs, or "" for a model that is not compiled."""
    state = model_state.read_state(patcher)
    is_compiled = COMPILE_WRAPPER in state or any(
        speed.uncompiled(each) is not each for each in patcher.object_patches.values()
    )
    return description.describe_state([patcher.model_options, patcher.wrappers]) if is_compiled else ""
