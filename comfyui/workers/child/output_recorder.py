# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""Sends the outputs of a job's costly nodes to the parent."""

from __future__ import annotations

import contextlib
import dataclasses
import functools
import itertools
import uuid
from collections.abc import Awaitable, Callable, Iterator, Sequence
from typing import Any, NoReturn

import comfy.model_management
import nodes
import torch

from ...cluster.cluster import memory_size
from ...comfy_internals.host import call_cache, file_stamps, values
from ...comfy_internals.host.call_cache import Call
from ...node_outputs.calls import first_steps, keys, pack_code, tracking
from ...node_outputs.calls import results as call_results
from ...node_outputs.calls.keys import NoKey
from ...node_outputs.calls.results import check_finite
from ...node_outputs.must_stay import MustStay
from ...node_outputs.outputs import description, lineage, results, shown, torch_settings, tracer
from ...node_outputs.outputs.lineage import Traced
from ...node_outputs.outputs.unused_code import UnusedCode
from ...node_outputs.variables.watch import Observation, VariableWatch
from ...prompts import graph
from ...prompts.sockets import WEIGHT_TYPES
from ...scheduler.queued import Inputs, Outputs
from ...shared_forward.models import Models
from ...shared_forward.step_server import StepServer
from ..hardware import memory
from ..job_data import answers
from ..job_data.readiness_job import TestKernels
from ..protocol import guest, messages
from . import result_parts
from .direct_calls import DirectCalls, TiledFallback, describe_traced_options
from .executed_lines import ExecutedLines
from .fresh_cache import Entry, FreshCache, describe_objects, describe_outputs
from .fresh_models import FreshModels, WeightSamples
from .node_watch import Activity, NodeWatch
from .result_parts import OfferMemory, Report, send_in_parts, send_in_shared_memory
from .step_sender import StepSender
from .weight_watch import WeightWatch

Compute = Callable[[], Awaitable[Any]]  # It is ComfyUI's get_output_data for one node.


class Withheld(Exception):
    """Ends a node whose outputs the job does not need, because ComfyUI will run it itself."""


@dataclasses.dataclass
class _Run:
    """One node, with what it may change."""

    node: str
    instance: Any
    inputs: Inputs
    patchers: list[Any]
    has_pack_code: bool
    is_own: bool  # Its class has only code of ComfyUI or of this pack.
    is_patch: bool  # It comes before the samplers, and may return one of ComfyUI's models.
    is_forced: bool  # It is adopted even if it is cheap. See _follows_proxy and _is_in_loaders_group.
    lines: ExecutedLines
    conditions: results.Conditions | None = None  # It is None if ComfyUI runs the node in any case.
    activity: Activity = dataclasses.field(default_factory=Activity)
    variables: Observation = dataclasses.field(default_factory=Observation)
    has_changed_modules: bool = False
    has_changed_model: bool = False  # It has changed modules, and the child may still keep that model.
    leaves_state: bool = False  # See results.Result.
    leaves_local_state: bool = False  # That state is in a function, or in an object that ComfyUI has too.
    shown_values: shown.Shown = dataclasses.field(default_factory=dict)
    last_step: list[Any] = dataclasses.field(default_factory=list)
    first_steps: first_steps.FirstSteps | None = None
    settings: dict[str, str] = dataclasses.field(default_factory=torch_settings.read)  # From before the node.


class OutputRecorder:
    """Only the thread that executes nodes uses it."""

    def __init__(
        self,
        node_tracer: tracer.Tracer,
        watch: NodeWatch,
        variables: VariableWatch,
        direct: DirectCalls,
        report: Report,
        defer: Report | None,
        offer_memory: OfferMemory,
        exchange_rows: Callable[[int, Any], Any],
    ) -> None:
        """defer is set in a guest. It sends the results of sampled nodes in the background."""
        self.entries = FreshCache(node_tracer.call_keys.digests.compute)
        self.models = FreshModels()
        self.unused = UnusedCode()
        self.watch = watch
        self.steps = StepSender(report)
        self._variables = variables
        self._tracer = node_tracer
        self._keys = node_tracer.call_keys
        self._direct = direct
        self._report = report
        self._defer = defer
        self._offer_memory = offer_memory
        self._exchange_rows = exchange_rows
        self._is_guest = defer is not None
        self._job: messages.JobRequest
        self._run: _Run | None = None  # It is set while a node's function runs.
        self._kept_objects: set[graph.Link] = set()  # The outputs of this job for which ComfyUI has proxies.
        self._sole_objects: set[graph.Link] = set()  # Those among them that ComfyUI has no RAM to make.
        self._used_models: set[int] = set()  # The ids of the modules with which this job has computed.
        self._forwardable: dict[graph.Link, lineage.Key] = {}  # The data that this job's sampled nodes have sent.
        self._adopted: set[str] = set()  # The nodes whose results this job has sent.
        self._stored: list[Entry] = []  # Those whose results this job has sent for later jobs too.
        self._sent_bytes = 0  # In this job.
        self._is_seeded = False  # A node of this job has seeded PyTorch's generators.

    @property
    def _has_own_files(self) -> bool:
        """Whether the sender lacks some of the job's files. The image is then the one that this PC's ComfyUI makes."""
        return self._is_guest and bool(self._job["skipped_loaders"])

    def begin_job(self, job: messages.JobRequest, cache: Any) -> list[str]:
        """Evicts the outdated entries of the cache, and sends the results of the others. Returns the nodes of those."""
        self._job = job
        self._kept_objects = set()
        self._sole_objects = set()
        self._used_models = set()
        self._forwardable = {}
        self._adopted = set()
        self._stored = []
        self._sent_bytes = 0
        self._is_seeded = False
        results.seed_generators()
        cached = self.entries.begin_job(job["prompt"], cache, job["adoptable"] or ())
        for node, entry in cached.items():
            self._send_executed(node, entry.executed)
        for node, entry in cached.items():
            if entry.conditions is not None and entry.result is not None and job["adoptable"]:
                self._send_conditions(node, entry.conditions)
                self._send_result(node, entry.result, entry.stored_name)
        return list(cached)

    def fail_job(self) -> None:
        """Is called after a job that has failed or was cancelled."""
        for entry in self._stored:
            entry.is_lost = True

    def forget(self) -> None:
        """Is called when the child has dropped its cache."""
        self.entries.clear()
        self.models.forget()

    def list_left_out(self, node: str) -> list[str]:
        """Returns a finished node and its equals, unless they have a result. That may still be on its way."""
        return [each for each in self.entries.list_equal(node) if each not in self._adopted]

    async def run_node(self, node: str, instance: Any, inputs: Inputs, compute: Compute) -> Any:
        """Returns the result of compute. It raises MustStay or Withheld."""
        cls = tracking.find_class(instance)
        modules = [value for value in tracer.list_objects(inputs) if isinstance(value, torch.nn.Module)]
        has_model = bool(modules)
        run = _Run(
            node,
            instance,
            inputs,
            tracer.list_patchers(inputs),
            has_pack_code=tracer.may_run_pack_code(cls, inputs),
            is_own=tracer.has_only_own_code(cls),
            is_patch=node not in self._job["sampled"] and not WEIGHT_TYPES.isdisjoint(map(str, cls.RETURN_TYPES)),
            is_forced=self._is_in_loaders_group(node) or self._follows_proxy(node, cls) or cls is TestKernels,
            lines=ExecutedLines(self._job["source_files"]),
        )
        is_adoptable = node in (self._job["adoptable"] or ())
        if is_adoptable or run.is_forced:
            self._begin_adoptable(run, cls)
        name = self._job["prompt"].get(node, {}).get("class_type", "")  # It is empty for a node from an expansion.
        state = _describe_inputs(inputs) if run.conditions else ("", "")
        generators = self._direct.noise.read_generators() if run.conditions else {}
        tracer.list_visible(cls, inputs)  # That caches the class's inputs, whose menus list folders, before the watch.
        is_receiver = has_model and not pack_code.is_own_node(cls)
        may_only_patch = is_receiver and node not in self._job["sampled"] and run.conditions is None
        weights = WeightWatch(modules) if may_only_patch else None
        returned = None
        self._run = run
        try:
            with self._checking_models(run), weights or contextlib.nullcontext():
                returned = await self._compute(run, compute)
        except (MustStay, Withheld, comfy.model_management.InterruptProcessingException, torch.cuda.OutOfMemoryError):
            raise
        except Exception as error:  # A guest downloads nothing.
            if run.activity.lacked:
                raise MustStay(f"needs {run.activity.lacked}, which that PC lacks. Copy it there") from error
            raise
        finally:
            self._run = None
            may_have_written = weights is None or weights.may_have_written
            if is_receiver and (may_have_written or not self._has_only_patched(run, modules, returned)):
                self.models.note_receiver(node)
        if run.activity.denied:
            raise MustStay(f"{run.activity.denied}, which only ComfyUI may do")
        suspected = run.activity.unsupplied or self.watch.unverified
        if unverified := suspected if run.has_pack_code else run.activity.unverified:
            raise MustStay(f"may depend on {unverified}, which is not one of the job's models")
        executed = run.lines.encode()
        self._send_executed(node, executed)
        if name and not any(returned[2:]):
            entry = self.entries.add(node, returned[0], run.activity.read, has_model, run.has_changed_model)
            entry.is_adoptable = is_adoptable
            entry.executed = executed
            entry.is_shortened = run.first_steps is not None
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

    def serve_steps(self) -> NoReturn:
        """Is the function of a job's PARTNER_NODE, whose inputs are the models."""
        run = self._run
        assert run is not None
        run.activity.has_used_gpu = True
        job = self._job
        try:
            models = Models(self._tracer, [run.inputs[name] for name in sorted(run.inputs, key=int)])
        except NoKey as error:
            raise MustStay(f"cannot be compared with ComfyUI's, because of {error}") from None
        exchange = functools.partial(self._exchange_rows, job["id"])
        observers = self._variables, self._tracer.code, self.unused, self._read_rows_files
        with call_cache.handling(None), self._direct.running(keys.SAMPLING) as check:
            StepServer(models, exchange, check, *observers, job["warms_up"], self._is_guest).serve()

    def _read_rows_files(self) -> file_stamps.Stamps:
        """Returns a guest's fingerprints. Even ComfyUI's own nodes may read a pack's file, in a replaced function."""
        return {} if self.watch.used_files is None else self.watch.used_files.read_fingerprints()

    def _begin_adoptable(self, run: _Run, cls: Any) -> None:
        code = self._tracer.code.describe()
        try:
            run.conditions = self._read_conditions(run.node, cls, _with_proxies(run.inputs), code)
        except NoKey as error:
            raise MustStay(f"cannot be compared with ComfyUI's, because of {error}") from None
        self._send_conditions(run.node, run.conditions)

    def _has_only_patched(self, run: _Run, modules: list[torch.nn.Module], returned: Any) -> bool:
        """Returns whether a pack's node has computed nothing, changed no model, and made no code, as a LoRA loader."""
        if returned is None or any(returned[2:]) or run.activity.is_costly:
            return False
        objects = [listed for listed in returned[0] if not values.is_data(listed)]
        if not all(isinstance(listed, Traced) and not listed.lineage.has_pack_code for listed in objects):
            return False
        tracker = self._keys.tracker
        models = [module for module in modules if tracker.find_history(module) or description.has_weights(module)]
        return bool(models) and tracker.are_unchanged(models)

    def _note_state(self, run: _Run, before: tuple[str, str]) -> None:
        """before is the result of _describe_inputs from before the node."""
        assert run.conditions is not None
        after = _describe_inputs(run.inputs)
        has_replaced_code = run.has_pack_code and self._tracer.code.describe() != run.conditions["code"]
        run.leaves_local_state = after[0] != before[0] or has_replaced_code
        run.leaves_state = run.leaves_local_state or after != before

    def _read_conditions(self, node: str, cls: Any, inputs: Inputs, code: dict[str, str]) -> results.Conditions:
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
        conditions = results.read_conditions(self._tracer, node, cls, {**inputs, **identified}, code)
        return {**conditions, "forwarded": forwarded}

    def _is_only_receiver(self, node: str, source: str) -> bool:
        """Another node could write into the outputs of source, in either process."""
        sources = set(self.entries.list_equal(source))
        others = (value for other, value in self._job["prompt"].items() if other != node)
        received = (linked for value in others for linked, _ in graph.links(value).values())
        return sources.isdisjoint(itertools.chain(self._job["exported"], received))

    async def _compute(self, run: _Run, compute: Compute) -> Any:
        job = self._job
        guard: contextlib.AbstractContextManager[Any] = contextlib.nullcontext()
        if run.conditions is not None:
            has_same_gpu = job["gpu_model"] == memory.identify_gpu_model() != ""
            guard = self._direct.running(has_same_noise=has_same_gpu or self._has_own_files)
        may_name_paths = run.conditions is not None and not self._is_guest  # Another PC cannot name this one's files.
        texts = [each for listed in run.inputs.values() for each in listed if may_name_paths and isinstance(each, str)]
        is_listed = job["prompt"].get(run.node, {}).get("class_type") in guest.read_node_classes()
        watching = self.watch.watching(texts, may_list=is_listed)
        native_calls = self.watch.watching_pack_code() if run.has_pack_code else contextlib.nullcontext()
        try:
            with watching as run.activity, guard:
                handling = call_cache.handling(lambda call: self._run_call(run, call))
                with run.lines.recording(), native_calls, handling, self._watch_variables(run) as run.variables:
                    return await compute()
        except TiledFallback as error:
            if run.node not in job["final"] or run.node in job["returned"]:
                raise
            self._report({"type": "discarded", "id": job["id"], "reason": str(error)}, b"")
            raise Withheld from None

    def _watch_variables(self, run: _Run) -> contextlib.AbstractContextManager[Observation]:
        if run.conditions is None or self._has_own_files:
            return contextlib.nullcontext(Observation())
        inputs = [each for listed in run.inputs.values() for each in listed]
        activity = run.activity
        return self._variables.watching(run.instance, inputs, lambda: activity.has_seeded, run.is_own, activity.read)

    def _run_call(self, run: _Run, call: Call) -> Any:
        job = self._job
        run.activity.has_used_gpu = True
        is_sampling = call.method == keys.SAMPLING
        if is_sampling and job["serves_rows"]:
            raise MustStay("would repeat a sampling for the model of a later one")
        traced_options = describe_traced_options(call.args[0]) if is_sampling else ""
        calling = self._direct.calling(call.method, traced_options)
        with self.steps.sending(job["id"], run.node) as send_step, calling:
            if is_sampling and job["tries_steps"]:
                value, steps = first_steps.try_twice(call, None if run.first_steps else run.lines.note_compared)
                run.first_steps = run.first_steps or steps
                return value

            def keep_step(step: Sequence[Any]) -> None:
                run.last_step = [*step[:2], *step[3:4]]
                send_step(step)

            return (call_results.follow_steps(call, keep_step) if is_sampling else call).run()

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
            has_written = weights.have_changed(includes_patched=not run.activity.has_used_gpu)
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

    def _may_adopt(self, run: _Run, outputs: Outputs, ui: dict[str, Any]) -> bool:
        """Returns False for a cheap node, and for one before the samplers that shows something or changes modules.

        A guest sends cheap data too. See Planner._adapt. It keeps the previews of a sampler or a later node in run.
        """
        activity = run.activity
        is_worth_sending = activity.is_costly or self._is_guest and all(map(values.is_data, outputs))
        is_sampled = run.node in self._job["sampled"]
        if run.conditions is None or not is_worth_sending and not run.is_forced:
            return False
        packed = shown.pack(ui, activity.written, [outputs, run.variables.usage["assigned"]])
        if packed is None or activity.has_sent_message:
            if is_sampled:
                raise MustStay("saves its result, or shows more than images and texts")
            return False
        if is_sampled:
            run.shown_values = packed
        return is_sampled or not run.has_changed_modules and not any(ui.values())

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
        if run.variables.obstacle:
            raise MustStay(run.variables.obstacle)
        data = [listed if values.is_data(listed) else None for listed in outputs]
        is_sampled = run.node in self._job["sampled"]
        # Another GPU would round the data differently, so ComfyUI takes that even if it must make the objects itself.
        has_objects = not all(map(values.is_data, self._list_connected(run.node, outputs)))
        is_repeated = has_objects and not self._may_keep_objects(run)
        if not is_repeated and (setting := results.find_difference(run.settings, torch_settings.read())):
            run.variables.usage["changed"] = f"torch:{setting}"
        entry.is_lost = bool(run.variables.usage["changed"])
        entry.files.update(run.activity.named)
        for socket, listed in enumerate(data):
            if listed is None and not is_repeated:
                proxy = results.make_proxy(None, run.conditions["key"], socket, _with_proxies(run.inputs))
                outputs[socket] = _attach_proxy(outputs[socket], proxy)
        after = self._direct.noise.read_generators()
        if after["python"] == run.activity.state_after_names:
            after["python"] = generators["python"]
        of_torch = {*call_results.list_generators(), results.COUNTERPART}
        used = [
            name for name in after if after[name] != generators[name] or run.activity.has_seeded and name in of_torch
        ]
        # A new layer draws its first weights from PyTorch's generator, so not every use of that one counts.
        continues_torch = (self._is_seeded or run.variables.has_drawn) and not run.activity.has_seeded
        continued = [
            name for name in used if (continues_torch if name in of_torch else name not in run.activity.seeded)
        ]
        if self.watch.used_files is None:
            files = self.entries.list_files(graph.ancestors(self._job["prompt"], [run.node]))
        else:  # A guest names no path.
            files = self.watch.used_files.read_fingerprints()
        result: results.Result = {
            "outputs": data,
            "shown": run.shown_values,
            "is_repeated": is_repeated,
            "files": files,
            "variables": run.variables.usage,
            "unused_code": self.unused.list_unused(),
            "generators_before": {name: generators[name] for name in continued},
            "generators_after": {name: after[name] for name in used},
            "leaves_state": run.leaves_state,
            "last_step": run.last_step if values.is_data(run.last_step) else [],
            "first_steps": run.first_steps,
        }
        self._check_size(result)
        if is_sampled:
            check_finite(data)
            sockets = (socket for socket, listed in enumerate(data) if listed is not None)
            self._forwardable.update({(run.node, socket): run.conditions["key"] for socket in sockets})
        later: results.Result = result if run.activity.has_seeded else {**result, "generators_after": {}}
        is_reusable = not is_sampled and None not in data and later["generators_after"] == result["generators_after"]
        name = self._send_value(run.node, result, is_reusable)
        self._send_result(run.node, result, name)
        if not is_sampled:  # Only these nodes stay in the cache.
            is_stored = is_reusable and values.count_bytes(result) <= result_parts.MAX_WHOLE_BYTES
            self._keep(entry, run.conditions, later, outputs, name if is_stored else "")

    def _keep(
        self, entry: Entry, conditions: results.Conditions, result: results.Result, outputs: Outputs, stored_name: str
    ) -> None:
        """Keeps the reports about an adopted node for later jobs."""
        entry.conditions = conditions
        entry.result = result
        entry.stored_name = stored_name
        entry.data = describe_outputs(outputs, self._keys.digests.compute)
        if stored_name:
            self._stored.append(entry)

    def _check_size(self, result: results.Result) -> None:
        """Raises MustStay for a result that ComfyUI would refuse, because it would then discard the earlier ones."""
        size = values.count_bytes(result)
        if self._sent_bytes + size > answers.MAX_BYTES:
            limit = memory_size(answers.MAX_BYTES)
            raise MustStay(f"returns {memory_size(size)}, and all results of a job together may have only {limit}")

    def _send_result(self, node: str, result: results.Result, name: str = "") -> None:
        """name is set if ComfyUI has got that result already."""
        name = name or self._send_value(node, result, is_reusable=False)
        sockets = [
            socket for socket, listed in enumerate(result["outputs"]) if listed is None and not result["is_repeated"]
        ]
        self._kept_objects.update(itertools.product(self.entries.list_equal(node), sockets))
        if self._is_in_loaders_group(node):
            self._sole_objects.update(itertools.product(self.entries.list_equal(node), sockets))
        self._adopted.update(self.entries.list_equal(node))
        report = self._find_defer(node) or self._report
        for each in self.entries.list_equal(node):
            report({"type": "node", "id": self._job["id"], "node": each, "result": name}, b"")

    def _send_executed(self, node: str, executed: bytes) -> None:
        if executed:
            self._report({"type": "executed", "id": self._job["id"], "node": node}, executed)

    def _send_conditions(self, node: str, conditions: results.Conditions) -> None:
        job_id = self._job["id"]
        for each in self.entries.list_equal(node):
            self._sent_bytes += send_in_parts(self._report, job_id, results.name_conditions(each), conditions)
            self._report({"type": "node", "id": job_id, "node": each, "result": ""}, b"")

    def _send_value(self, node: str, value: Any, is_reusable: bool) -> str:
        """Returns the name under which ComfyUI stores it. No other job or child uses that name."""
        name = uuid.uuid4().hex
        job_id = self._job["id"]
        defer = self._find_defer(node)
        report = defer or self._report
        size = 0 if self._is_guest else send_in_shared_memory(report, self._offer_memory, job_id, name, value)
        self._sent_bytes += size or send_in_parts(report, job_id, name, value, is_reusable, defer is not None)
        return name

    def _find_defer(self, node: str) -> Report | None:
        return self._defer if node in self._job["sampled"] else None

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
