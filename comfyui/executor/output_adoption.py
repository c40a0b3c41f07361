# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""Takes the outputs of the running prompt's costly nodes from its job."""

from __future__ import annotations

import functools
import logging
import os
from typing import Any

from comfy_execution.utils import CurrentNodeContext

from ..cluster import late
from ..comfy_internals.host import call_cache, file_stamps
from ..node_outputs.calls.keys import NoKey
from ..node_outputs.outputs import absent, description, lineage, pack_files, replaced_code, results, shown, tracer
from ..node_outputs.variables import labels, model_caches, usage
from ..prompts import graph
from ..scheduler import events
from ..scheduler.actions import Placement
from ..scheduler.queued import Inputs, Outputs
from ..workers.job_data.preparation import JobData
from ..workers.planning import files
from ..workers.protocol import previews
from . import local
from .driver.dispatcher import Dispatcher
from .job_reader import Difference, JobReader, Miss
from .local import Call

log = logging.getLogger("distorch")


class OutputAdoption(JobReader):
    """After a miss, ComfyUI runs the remaining nodes itself, with its own models."""

    def __init__(
        self,
        dispatcher: Dispatcher,
        node_tracer: tracer.Tracer,
        data: JobData,
        placement: Placement,
        prompt_id: str,
        difference: str,
    ) -> None:
        assert data.results is not None
        super().__init__(dispatcher, data.job, data.results, difference)
        self._adoptable = data.adoptable
        self._tracer = node_tracer
        self._prompt_id = prompt_id
        self._plan = self._job.plan
        self._nodes = set(self._job.cut.prompt).difference(self._job.cut.sent) & placement.on_cluster
        self._samplers: dict[absent.SkippedNode, str] = {}  # The name of each adopted one.
        self._stateful: list[absent.SkippedNode] = []  # See results.Result.leaves_state.
        self._keys: dict[str, lineage.Key] = {}  # The child's key of each adopted node.
        self._unreceived: dict[str, list[Any]] = {}  # The outputs of each adopted node, until a node receives one.
        self._other_code: dict[str, str] = {}  # The result of replaced_code.explain_differences for the present node.

    async def run(self, node: str, call: Call, instance: Any, inputs: Inputs) -> Any:
        """Returns the result of get_output_data."""
        proxies = absent.list_absent(inputs).values()
        untouched = self._note_received(inputs)
        if (node in self._adoptable or proxies) and node in self._nodes and not self.reason:
            taken = None  # The data of a node that ComfyUI runs too.
            # Another PC may send any values. Without the context, a script's prompt has no node for its progress.
            with self._missing_on_error(), CurrentNodeContext(self._prompt_id, node):
                key, result = self._find(node, instance, inputs, untouched) or ([], None)
                if result is not None:
                    self._keys[node] = key
                    self._unreceived[node] = list(result["outputs"])
                    if not result["is_repeated"]:
                        return self._adopt(node, call, instance, inputs, key, result)
                    taken = self._unreceived[node]
            if taken is not None:
                own, *rest = await call(instance, inputs)
                return [ours if theirs is None else theirs for ours, theirs in zip(own, taken)], *rest
        samplers = [self._samplers[each.node] for each in proxies if each.node in self._samplers]
        if samplers and not self.reason:
            self._give_up(Difference(f"{samplers[0]}, whose objects {type(instance).__name__} needs in ComfyUI"))
        if self.reason and node in self._job.own_plan.samplers:
            late.show(f"computed with ComfyUI's own model: {self.reason}")
        if node in self._plan.samplers:
            while self._stateful:
                await self._stateful.pop(0).run_once()
        return await call(instance, inputs)

    def release_values(self) -> None:
        """Drops the inputs and outputs of the adopted nodes, so that an eviction from ComfyUI's cache frees them."""
        self._samplers.clear()
        self._stateful.clear()
        self._unreceived.clear()

    def _note_lost(self, node: str) -> Any:
        """Returns None, or raises Miss. ComfyUI can repeat an encoding that an earlier job has sent."""
        if node in self._plan.sampled:
            raise Miss(self._explain_loss())

    def _explain_loss(self) -> str:
        """The results of a failed job may be freed while ComfyUI reads them."""
        return self._explain_absence() if self._job.error else f"a result of {self._job.gpu} is lost"

    def _note_received(self, inputs: Inputs) -> dict[str, list[Any]]:
        """Returns the outputs of the adopted nodes of which a node is the first receiver, by those nodes."""
        given = set(map(id, inputs.values()))
        sources = [source for source, outputs in self._unreceived.items() if not given.isdisjoint(map(id, outputs))]
        return {source: self._unreceived.pop(source) for source in sources}

    def _find(
        self, node: str, instance: Any, inputs: Inputs, untouched: dict[str, list[Any]]
    ) -> tuple[lineage.Key, results.Result] | None:
        """Returns None for a node that the job has left to ComfyUI. Raises Miss if the job is of no further use."""
        of_job = self._results
        self._wait(node, lambda: of_job.has_reached(node))
        if of_job.is_left_out(node):
            return None
        conditions: results.Conditions = self._read(results.name_conditions(node))
        identified = self._identify_forwarded(node, inputs, conditions["forwarded"], untouched)
        self._compare_conditions(node, type(instance), {**inputs, **identified}, conditions)
        callback = previews.make_callback(tracer.list_patchers(inputs)) if node in self._plan.samplers else None
        previewed = callback if previews.are_on() else None
        self._wait(node, lambda: of_job.has_result(node) or of_job.is_left_out(node), previewed)
        if of_job.is_left_out(node):
            return None
        result: results.Result | None = of_job.read_result(node) or self._note_lost(node)
        if result is None:
            return None
        self._require_unused(result)
        self._compare_variables(node, instance, result)
        self._compare_result(node, result)
        if callback and result["last_step"]:
            previews.show_last(callback, result["last_step"])
        elif node in self._job.plan.loaders:
            self._show_last_step(node)
        return conditions["key"], result

    def _adopt(
        self, node: str, call: Call, instance: Any, inputs: Inputs, key: lineage.Key, result: results.Result
    ) -> Any:
        skipped = absent.SkippedNode(functools.partial(_run_skipped, call, instance, inputs, results.read_generators()))
        ui = self._show(result["shown"]) if result["shown"] else {}
        if result["leaves_state"]:
            self._stateful.append(skipped)
        results.set_generators(results.resolve_counterpart(result["generators_after"]))
        self._tracer.variables.assign(result["variables"], instance, self._job.gpu)
        if node in self._job.plan.loaders:
            self._samplers[skipped] = self._name(node)
            self._report_sampling(node)
        outputs = [
            results.make_proxy(skipped, key, socket, inputs) if listed is None else listed
            for socket, listed in enumerate(result["outputs"])
        ]
        return outputs, ui, False, False

    def _show(self, sent: shown.Shown) -> dict[str, list[Any]]:
        """The job may stem from another prompt with the same nodes, so the metadata are those of the running one."""
        item = self._dispatcher.query(lambda state: state.running.item if state.running else self._job.item)
        return shown.unpack(sent, item.prompt, item.extra_data.get("extra_pnginfo"))

    def _name(self, node: str) -> str:
        return graph.describe_node(self._job.item.prompt, node)

    def _read(self, name: str) -> Any:
        if (found := self._results.read(name)) is None:
            raise Miss(self._explain_loss())
        return found

    def _identify_forwarded(
        self, node: str, inputs: Inputs, forwarded: dict[str, graph.Link], untouched: dict[str, list[Any]]
    ) -> Inputs:
        """Returns the inputs that the child has identified by their producers. Raises Difference for other values."""
        identified: Inputs = {}
        for source in {source for source, _ in forwarded.values()}:
            if source in untouched:
                key = self._keys[source]
                outputs = untouched[source]
            else:  # ComfyUI has that node's outputs from its cache.
                self._wait(source, functools.partial(self._results.has_result, source))
                key = self._read(results.name_conditions(source))["key"]
                outputs = (self._results.read_result(source) or self._note_lost(source))["outputs"]
            for name, socket in ((name, link[1]) for name, link in forwarded.items() if link[0] == source):
                if inputs[name] is not outputs[socket] and not description.is_same_data(inputs[name], outputs[socket]):
                    cause = f"{self._name(node)}, which had other inputs on {self._job.gpu}"
                    raise Difference(cause, has_other_data=True)
                identified[name] = results.identify_forwarded(inputs[name], key, socket)
        return identified

    def _compare_conditions(self, node: str, cls: Any, inputs: Inputs, of_child: results.Conditions) -> None:
        try:
            own = results.read_conditions(self._tracer, node, cls, inputs, {})
        except NoKey as error:
            raise Difference(str(error)) from None
        if source := lineage.find_difference(own["key"], of_child["key"]):
            cause = "other inputs" if source == cls.__name__ else f"another result of {source}"
            raise Difference(f"{self._name(node)}, which had {cause} on {self._job.gpu}", has_other_data=True)
        if source := results.find_difference(own["changes"], of_child["changes"]):
            advice = 'press "Free model and node cache" to undo that'
            raise Difference(f"{source}, which has changed a loaded model; {advice}", has_other_data=True)
        if not self._plan.missing_files:  # With those, the guest's ComfyUI and its packs decide the image.
            self._compare_code(of_child)

    def _compare_code(self, of_child: results.Conditions) -> None:
        """A setting or a global hook must be equal. Only the node's result shows whether a function is unused."""
        self._other_code = replaced_code.explain_differences(self._tracer.code.describe(), of_child["code"])
        for label, cause in self._other_code.items():
            if not replaced_code.is_function(label):
                raise Difference(cause, has_other_data=True)

    def _require_unused(self, result: results.Result) -> None:
        """The worker restarts after such a miss, because only an earlier job may have used that function."""
        for label, cause in self._other_code.items():
            if label not in result["unused_code"]:
                raise Difference(cause, has_other_data=True, is_stale=True)

    def _compare_variables(self, node: str, instance: Any, result: results.Result) -> None:
        """A change is no Difference, because the child keeps its models. It may only have filled a cache."""
        own = self._tracer.variables
        used = result["variables"]
        is_guest = self._job.is_guest
        if self._plan.missing_files:  # ComfyUI cannot run this prompt, so neither its RAM nor its models matter.
            read = {label: digest for label, digest in used["read"].items() if label != model_caches.LABEL}
            used = {**used, "read": read, "models": {}}
        if label := used["changed"] or own.find_unassignable(used, instance, is_guest):
            raise Miss(f"{self._name(node)} changes the variable {labels.show(label)}")
        list_supplied = functools.partial(self._list_supplied, result) if is_guest else None
        if label := own.find_old_model(used, instance, list_supplied):
            cause = f"a file has changed since ComfyUI has loaded its model in {labels.show(label)}"
            raise Miss(f"{self._name(node)} stays in ComfyUI, because {cause}. Restart ComfyUI to load that file")
        if label := own.find_difference(used, instance, is_guest):
            if label == model_caches.LABEL:
                raise Miss(f"{self._name(node)} has used a cache for which ComfyUI lacks the RAM")
            if label in used["filled"]:
                raise Miss(f"{self._name(node)} has yet to fill its cache {labels.show(label)} in ComfyUI")
            cause = f"{labels.show(label)}, which had another value for {self._name(node)} on {self._job.gpu}"
            raise Difference(cause, has_other_data=True, is_stale=usage.needs_restart(label))

    def _list_supplied(self, result: results.Result) -> list[str]:
        """Returns the paths of the files that the prompt names, and of those that a guest's packs have found."""
        named = [path for value in self._job.item.prompt.values() for path in files.stamp(value)]
        return [*named, *pack_files.list_paths(result["files"], labels.list_installed_packs())]

    def _needs_equal_files(self, node: str) -> bool:
        """With missing files, only a pack's result that ComfyUI could compute too needs them. It may serve later."""
        if not self._plan.missing_files:
            return True
        cut = self._job.cut
        computed = set(graph.ancestors(cut.prompt, [node])).difference(cut.sent)
        has_pack = any(each not in self._plan.classes or not self._plan.classes[each].is_builtin for each in computed)
        return has_pack and computed.isdisjoint(self._job.own_plan.missing_loaders)

    def _compare_result(self, node: str, result: results.Result) -> None:
        # A guest's files count by their identities in the key. It must not make this PC read a path of its choice.
        if not self._job.is_guest and (path := file_stamps.find_changed(result["files"])):
            cause = f"{os.path.basename(path)}, which has changed on the disk and affects {self._name(node)}"
            raise Difference(cause, has_other_data=True)
        fingerprints = result["files"] if self._job.is_guest and self._needs_equal_files(node) else {}
        if found := pack_files.find_mismatch(fingerprints, labels.list_installed_packs()):
            raise Difference(found.describe(self._job.gpu), has_other_data=True, is_stale=True)
        states = results.read_generators()
        expected = {} if self._plan.missing_files else result["generators_before"]
        if any(states.get(name) != state for name, state in results.resolve_counterpart(expected).items()):
            cause = f"{self._name(node)}, which had other random numbers on {self._job.gpu}"
            raise Difference(cause, has_other_data=True)


def reclaim_ram(dispatcher: Dispatcher, instance: Any, inputs: Inputs) -> None:
    """Is called before ComfyUI runs a node.

    It waits for the end of a child that has the only copy of that node's model.
    """
    for gpu in dispatcher.effects.preparer.sole_copies.take_holders(instance, inputs):
        dispatcher.post(events.RAMNeeded(gpu))
        dispatcher.effects.await_freed_gpus()


async def _run_skipped(call: Call, instance: Any, inputs: Inputs, generators: results.Generators) -> Outputs:
    """Runs a node with the random generators that it would have had, and then restores the present ones."""
    log.info("distorch: ComfyUI repeats %s, because a later node needs its objects", type(instance).__name__)
    present = results.read_generators()
    results.set_generators(generators)
    try:
        with call_cache.handling(None):
            outputs: Outputs = (await call(instance, inputs))[0]
    finally:
        results.set_generators(present)
        local.release_buffers()
    return outputs
