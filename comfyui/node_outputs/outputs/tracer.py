# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""Gives a lineage to each object that a node returns, in ComfyUI and in a child.

An object is described when it is new, because only one of the two processes then uses it, which may change its state.
ComfyUI's cache keeps objects for later prompts, so all prompts are traced.
"""

from __future__ import annotations

import functools
import itertools
import logging
import operator
import weakref
from collections.abc import Callable
from typing import Any, NamedTuple

import comfy.samplers
import execution
import torch

from ...comfy_internals.host import values
from ...prompts import graph, settings
from ...scheduler.queued import Inputs, Outputs
from ..calls import model_state, pack_code, tracking
from ..calls.keys import Keys
from ..variables.usage import OwnVariables
from . import absent, description, lineage, model_changes
from .description import Describer, ReceivedModels
from .lineage import Lineage, Traced
from .model_changes import Change, Place, Snapshot
from .model_stamps import ModelStamps
from .replaced_code import ReplacedCode

log = logging.getLogger("distorch")

IS_ANNOUNCED = "distorch_is_announced"  # An attribute of a node's instance whose function returns known outputs.


class _Received(NamedTuple):
    """The objects that a pack's node gets."""

    objects: list[Any]  # It keeps their ids valid.
    inputs: dict[int, str]  # By their ids: the first input that holds each one.
    snapshots: dict[torch.nn.Module, Snapshot]
    models: ReceivedModels


class Tracer:
    """Only the thread that executes nodes uses it."""

    def __init__(
        self,
        stamp_files: Callable[[graph.Node], Any],
        read_prompt: Callable[[], graph.Prompt],
        call_keys: Keys,
        is_guest: bool = False,
    ) -> None:
        """read_prompt returns the running prompt, in whose nodes ComfyUI stores the results of IS_CHANGED."""
        self.code = ReplacedCode()
        self.variables = OwnVariables()
        self.call_keys = call_keys
        self._is_guest = is_guest
        self._read_prompt = read_prompt
        self._stamp_files = stamp_files
        self._model_stamps = ModelStamps(stamp_files)
        self._changes: weakref.WeakKeyDictionary[torch.nn.Module, dict[Place, Change]] = weakref.WeakKeyDictionary()
        self._weights: weakref.WeakKeyDictionary[torch.nn.Module, list[list[float]]] = weakref.WeakKeyDictionary()

    def install(self) -> None:
        """Call it before the hooks of get_output_data that run further nodes."""
        original = execution.get_output_data

        @functools.wraps(original)
        async def get_output_data(
            prompt_id: str, unique_id: str, obj: Any, input_data_all: Any, *args: Any, **kwargs: Any
        ) -> Any:
            if IS_ANNOUNCED in getattr(obj, "__dict__", ()):
                return await original(prompt_id, unique_id, obj, input_data_all, *args, **kwargs)
            inputs = await absent.complete(input_data_all)
            received = self._receive(obj, inputs)
            outputs: Outputs = []
            try:
                result = await original(prompt_id, unique_id, obj, inputs, *args, **kwargs)
                outputs = [] if any(result[2:]) else result[0]  # A node that expands or is pending has no outputs yet.
                return result
            finally:
                self._follow(unique_id, obj, inputs, outputs, received)

        execution.get_output_data = get_output_data

    def describe_inputs(self, node: str, cls: Any, inputs: Inputs) -> Lineage:
        """Describes a node's inputs, the files that they name, and the result of its IS_CHANGED."""
        described = Lineage(cls.__name__)
        data = {}
        is_replaceable = self.call_keys.tracker.is_replaceable_loader(cls)  # The cluster's loader may run in its place.
        for name, listed in sorted(list_visible(cls, inputs).items()):
            if is_replaceable and settings.places_memory(name):
                continue
            if isinstance(listed, Traced):
                described.items.append(name)
                described.sources.append(listed.lineage)
                described.has_pack_code |= listed.lineage.has_pack_code
            elif values.is_data(listed):
                data[name] = listed
            else:
                described.obstacle = f"the input {name} of {cls.__name__}, which cannot be compared"
        Describer(described).add_data([data, self._stamp_files({"inputs": data})])
        described.sources += _describe_choices(data)
        if (fingerprint := self._read_prompt().get(node, {}).get("is_changed")) is not None and not is_replaceable:
            described.sources.append(Lineage(f"{cls.__name__}.IS_CHANGED"))  # A miss then names that method.
            Describer(described.sources[-1]).add_data(fingerprint)
        return described

    def describe_changes(self, patchers: list[Any]) -> dict[str, str]:
        """Returns a digest of what each class of nodes has changed in some models since they were loaded."""
        by_node: dict[str, list[Any]] = {}
        for patcher in patchers:
            for place, change in self._changes.get(patcher.model, {}).items():
                by_node.setdefault(change.node, []).append([*place, change.value])
        return {node: graph.digest(sorted(changes)) for node, changes in by_node.items()}

    def _receive(self, instance: Any, inputs: Inputs) -> _Received | None:
        """Returns None if the inputs cannot be searched."""
        received = _Received([], {}, {}, ReceivedModels())
        try:
            if not may_run_pack_code(tracking.find_class(instance), inputs):
                return received
            for name in sorted(inputs, reverse=True):
                for index, value in enumerate(inputs[name]) if isinstance(inputs[name], Traced) else ():
                    objects = _list_received(value, received.snapshots)
                    received.objects.extend(objects)
                    for model in filter(_find_patcher, objects):
                        received.models.add(model)
                    received.inputs.update(dict.fromkeys(map(id, objects), f"{name} {index}"))
        except Exception as error:  # Another pack's value may be any object, and must not fail its node.
            log.debug("distorch: cannot search the inputs of %s: %r", type(instance).__name__, error)
            return None
        return received

    def _follow(self, node: str, instance: Any, inputs: Inputs, outputs: Outputs, received: _Received | None) -> None:
        """Replaces the lists of objects in outputs. After an error, those lists have no lineage and so no key."""
        if received is None:
            return
        cls = tracking.find_class(instance)
        try:
            self._note_changes(cls, outputs, received)
            sockets = [socket for socket, listed in enumerate(outputs) if not values.is_data(listed)]
            given = self.describe_inputs(node, cls, inputs) if sockets else None
            for socket in sockets:
                assert given is not None
                made = self._describe_output(instance, inputs, outputs[socket], given, received)
                made.items.append(socket)
                outputs[socket] = lineage.trace(outputs[socket], made)
        except Exception as error:
            log.debug("distorch: cannot describe the outputs of %s: %r", type(instance).__name__, error)

    def _describe_output(
        self, instance: Any, inputs: Inputs, listed: list[Any], given: Lineage, received: _Received
    ) -> Lineage:
        cls = tracking.find_class(instance)
        inherited = received.inputs
        if is_lazy(cls):  # Its other inputs have values only if ComfyUI's cache happens to hold them.
            chosen = (
                each for each in inputs.values() if len(each) == len(listed) and all(map(operator.is_, each, listed))
            )
            if source := next((each.lineage for each in chosen if isinstance(each, Traced)), None):
                given = source
                inherited = dict.fromkeys(inherited, "")
        made = Lineage(cls.__name__, [given])
        is_listed_loader = pack_code.is_of_pack(cls) and self.call_keys.tracker.is_replaceable_loader(cls)
        if not has_only_own_code(cls) and not is_listed_loader:
            hidden = (value for name in _list_hidden(cls) for value in inputs.get(name, ()))
            name_file = functools.partial(self._name_file, list_visible(cls, inputs))
            describer = Describer(made, inherited, {id(instance), *map(id, hidden)}, received.models, name_file)
            describer.add_outputs(listed)
            made.has_pack_code |= describer.has_pack_code
            made.weights = [sample for model in describer.models for sample in self._sample_weights(model)]
            made.sources += self._describe_outdated(cls, inputs, describer)
        return made

    def _name_file(self, inputs: Inputs, path: str) -> str:
        """Returns the input that names a loaded file, or else its path. A guest has that file in another folder."""
        parts = path.replace("\\", "/").split("/")
        for name in sorted(value for listed in inputs.values() for value in listed if type(value) is str):
            compared = name.replace("\\", "/").split("/")[-1 if self._is_guest else 0 :]
            if parts[-len(compared) :] == compared:
                return name
        return path

    def _describe_outdated(self, cls: Any, inputs: Inputs, describer: Describer) -> list[Lineage]:
        """A key has the present stamps of a node's files, so a model from before their change needs the old ones."""
        outdated = {}
        for model in (*describer.models, *describer.paths):
            given = itertools.chain.from_iterable(list_visible(cls, inputs).values())
            outdated.update(self._model_stamps.find_outdated(model, describer.paths.get(model, ()), given))
        if not outdated:
            return []
        described = Lineage(f"{cls.__name__}, which keeps its model from before a change of {min(outdated)}")
        Describer(described).add_data(outdated)
        return [described]

    def _sample_weights(self, model: torch.nn.Module) -> list[list[float]]:
        """The first samples stay, because a pack may return a cached model into which a LoRA has been merged."""
        if model not in self._weights:
            matrices = [weight for weight in torch.nn.Module.parameters(model) if weight.dim() > 1]
            self._weights[model] = list(map(description.sample, matrices[:: len(matrices) // 2 or 1]))
        return self._weights[model]

    def _note_changes(self, cls: Any, outputs: Outputs, received: _Received) -> None:
        if not received.snapshots:
            return
        may_compute = not tracking.COMPUTED_TYPES.isdisjoint(kind for kind in cls.RETURN_TYPES if type(kind) is str)
        returned = {patcher.model for listed in outputs for value in listed if (patcher := _find_patcher(value))}
        for model, snapshot in received.snapshots.items():
            changes = self._changes.setdefault(model, {})
            for place, old, new in snapshot.list_changes(is_patching=model in returned and not may_compute):
                original = changes.pop(place).original if place in changes else old
                if new != original:
                    changes[place] = Change(cls.__name__, original, new)


def _describe_choices(data: Inputs) -> list[Lineage]:
    """Describes the inputs that name a sampler or a scheduler of this process.

    Packs add such names. In a worker without that pack, ComfyUI's KSampler would silently use its first one instead.
    """
    known = (*comfy.samplers.KSampler.SAMPLERS, *comfy.samplers.KSampler.SCHEDULERS)
    names = (value for listed in data.values() for value in listed if type(value) is str and value in known)
    return [Lineage(f"the lookup of the sampler or scheduler {name}") for name in names]


def _list_received(value: Any, snapshots: dict[torch.nn.Module, Snapshot]) -> list[Any]:
    """Returns the objects of an input, with the modules and patches of its models. It adds their snapshots."""
    objects = list(model_state.list_reachable([value]))
    for patcher in list(filter(None, map(_find_patcher, objects))):
        objects += itertools.chain(*patcher.patches.values())
        if model_changes.is_watched(patcher):
            snapshots[patcher.model] = snapshots.get(patcher.model) or Snapshot(patcher)
            objects += snapshots[patcher.model].list_modules()
    return objects


def list_visible(cls: Any, inputs: Inputs) -> Inputs:
    """Omits the hidden inputs, such as the whole prompt. ComfyUI's own cache ignores them too."""
    hidden = _list_hidden(cls)
    return {name: listed for name, listed in inputs.items() if name not in hidden}


def list_objects(inputs: Inputs) -> list[Any]:
    """Returns all that is reachable from the inputs that hold objects. It raises TooManyObjects."""
    given = (value for listed in inputs.values() if isinstance(listed, Traced) for value in listed)
    return list(
        model_state.list_reachable(value.patchers if type(value) is absent.Absent else value for value in given)
    )


def list_patchers(inputs: Inputs) -> list[Any]:
    """Returns one patcher of each model that a node receives. It raises TooManyObjects."""
    return list({patcher.model: patcher for patcher in filter(None, map(_find_patcher, list_objects(inputs)))}.values())


def has_only_own_code(cls: Any) -> bool:
    """Returns whether a node runs only code of ComfyUI or of this pack, so that its inputs decide its outputs.

    That includes Select Device, which copies a model in ComfyUI and passes it on in a child with one GPU.
    """
    return pack_code.is_own_node(cls, pack_code.TRAINING_FILES)


def may_run_pack_code(cls: Any, inputs: Inputs) -> bool:
    """ComfyUI's own sampler passes its model to a pack's sampling function, guider or patch."""
    return not has_only_own_code(cls) or any(
        each.lineage.has_pack_code for each in inputs.values() if isinstance(each, Traced)
    )


def _find_patcher(value: Any) -> Any:
    return None if issubclass(type(value), model_state.LEAF_TYPES) else model_state.find_patcher(value)


@functools.lru_cache(1 << 12)
def _list_hidden(cls: Any) -> frozenset[str]:
    """A node with a schema gets its hidden inputs in another way."""
    return frozenset() if hasattr(cls, "define_schema") else frozenset(cls.INPUT_TYPES().get("hidden", ()))


def is_lazy(cls: Any) -> bool:
    method = getattr(cls, "check_lazy_status", None)
    return method is not None and not str(getattr(method, "__module__", "")).startswith("comfy_api.")
