# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""The diffusion models and ControlNets that a sampler's node receives. A partner builds them with the same nodes."""

from __future__ import annotations

import random
from collections.abc import Sequence
from typing import Any, TypedDict

import torch

from ..comfy_internals.host import merge_code, provenance, values
from ..node_outputs.calls import model_settings, model_state, pack_code, surroundings
from ..node_outputs.calls.keys import NoKey
from ..node_outputs.outputs import description, lineage, results
from ..node_outputs.outputs.lineage import Lineage, Traced
from ..node_outputs.outputs.tracer import Tracer
from . import patches

CONTROL_ATTRIBUTE = "control_model_wrapped"  # The patcher of a ControlNet.
MAX_SAMPLED_PATCHES = 16  # Of the weights that a model's LoRAs change.
MAX_BUFFER_ROUNDING = 1e-5  # Each PC's CPU computes the buffers of a schedule.
MAX_NAME_CHARACTERS = 100  # Of a name that another PC has sent.

Weights = dict[str, tuple[str, list[float]]]  # By name: the dtype and the first values of a weight.


class Identity(TypedDict):
    """Two processes with equal identities compute the same steps, except for rounding."""

    made: lineage.Key  # The nodes that have made the models.
    patches: lineage.Key  # Their present options and patches, because a node may have changed a cached one in place.
    changes: dict[str, str]  # The same for their modules.
    weights: Weights
    surroundings: surroundings.Description


class _PatchDescriber(description.Describer):
    def _add_model(self, model: Any) -> None:
        """A patch may hold another model. The nodes that made it describe that one."""
        self._items.append("model")


class Models:
    """Its constructor and its methods may raise any error, because a value may be any object of a pack."""

    def __init__(self, tracer: Tracer, outputs: Sequence[list[Any]]) -> None:
        """outputs are those of Plan.model_links, in that order. Call it before the sampler's node runs."""
        if not all(isinstance(listed, Traced) for listed in outputs):
            raise NoKey("a model whose nodes cannot be compared")
        reachable = list(model_state.list_reachable(value for listed in outputs for value in listed))
        self.patchers = list(filter(model_state.is_patcher, reachable))
        self.controls = list(filter(is_control, reachable))
        self._tracer = tracer
        self._sources = [listed.lineage for listed in outputs if isinstance(listed, Traced)]
        self._states = [_identify_patches(patcher, patcher.model_options) for patcher in self.patchers]
        self._control_values = list(map(_list_control_values, self.controls))  # It keeps their ids valid.
        self.identity = Identity(
            made=Lineage("the sampler", self._sources).make_key(tracer.call_keys.digests.compute),
            patches=self._describe_patches(),
            changes={**tracer.describe_changes(self.patchers), **self._list_changed_settings()},
            weights=self._sample_weights(),
            surroundings=self._describe_code(),
        )

    def find_index(self, patcher: Any, model_options: dict[str, Any]) -> int | None:
        """Returns the received model that a sampling uses, or None if its node has loaded or patched another one."""
        state = _identify_patches(patcher, model_options)
        return self._states.index(state) if state in self._states else None

    def have_changed(self) -> bool:
        """Returns whether the running node has changed modules, weights, code or a ControlNet that it has received.

        It raises NoKey for replaced code.
        """
        if model_state.identify(self._control_values) != identify_controls(self.controls):
            return True
        changes = {**self._tracer.describe_changes(self.patchers), **self._list_changed_settings()}
        now: Identity = {**self.identity, "changes": changes, "weights": self._sample_weights()}
        now["surroundings"] = self._describe_code()
        return bool(_find_other_model(self.identity, now) or find_other_code(self.identity, now))

    def identify_settings(self) -> Any:
        """Returns something that stays equal until a module's setting or a LoRA changes."""
        return self._list_changed_settings(), [each.patches_uuid for each in self.patchers]

    def _describe_code(self) -> surroundings.Description:
        for cls in filter(pack_code.is_of_pack, classes := set(map(type, self.controls))):
            raise NoKey(provenance.describe_unknown(cls))
        for name in (name for each in self.patchers if each.patches for name in merge_code.find_foreign(each)):
            raise NoKey(f"another pack's {name}")
        patchers = [*self.patchers, *map(model_state.find_patcher, self.controls)]
        return self._tracer.call_keys.describe_code({patcher.model for patcher in patchers}, classes)

    def _describe_patches(self) -> lineage.Key:
        described = Lineage("the patches of its model")
        described.has_used_gpu = True
        describer = _PatchDescriber(described)
        for patcher in self.patchers:
            names = sorted(patcher.patches)
            describer.add(patches.read_inner(patcher, patcher.model_options))
            describer.add_data([[name, [patch[0] for patch in patcher.patches[name]]] for name in names])
            describer.add([patcher.patches[name] for name in names[:: len(names) // MAX_SAMPLED_PATCHES + 1]])
        for control in self.controls:
            members = read_control(control).items()
            describer.add({name: value for name, value in members if _is_setting(value)})
        return described.make_key()

    def _list_changed_settings(self) -> dict[str, str]:
        tracker = self._tracer.call_keys.tracker
        return {path: value for each in self.patchers for path, value in tracker.list_changed_settings(each).items()}

    def _sample_weights(self) -> Weights:
        """ComfyUI keeps a backup of each weight that it has patched or converted."""
        weights = {}
        for number, patcher in enumerate(self.patchers):
            modules = model_state.name_modules(patcher.model)
            parameters = model_state.name_tensors(modules, "_parameters")
            names = random.Random(0).sample(sorted(parameters), min(len(parameters), model_state.MAX_SAMPLED_WEIGHTS))
            chosen: dict[str, torch.Tensor] = {name: parameters[name] for name in names}
            buffers = model_state.name_tensors(modules, "_buffers")
            chosen.update(item for item in buffers.items() if item[0].endswith("sigmas"))
            for name, weight in chosen.items():
                weight = patcher.backup[name].weight if name in patcher.backup else weight
                is_readable = isinstance(weight, torch.Tensor) and model_state.is_readable(weight)
                if is_readable and weight.is_contiguous() and not model_settings.is_patched(patcher, name):
                    first = weight.detach().view(-1)[: model_state.SAMPLED_VALUES]
                    weights[f"{name} of model {number + 1}"] = str(weight.dtype), first.tolist()
        return weights


def is_control(value: Any) -> bool:
    is_leaf = issubclass(type(value), model_state.LEAF_TYPES)
    return not is_leaf and model_state.is_patcher(getattr(value, "__dict__", {}).get(CONTROL_ATTRIBUTE))


def read_control(control: Any) -> dict[str, Any]:
    """Returns the attributes of a ControlNet, without those that each sampling sets."""
    return {name: value for name, value in vars(control).items() if name not in model_state.SAMPLING_ATTRIBUTES}


def identify_controls(controls: Sequence[Any]) -> Any:
    """Returns something that stays equal until an attribute of a ControlNet is replaced, such as its hint."""
    return model_state.identify(list(map(_list_control_values, controls)))


def _list_control_values(control: Any) -> list[Any]:
    """Copies the lists and dictionaries, so that the result keeps the present values."""
    members = read_control(control).values()
    return [[*each.items()] if type(each) is dict else [*each] if type(each) is list else each for each in members]


def find_other_model(own: Identity, other: Identity) -> str:
    """Returns a phrase for the first difference between the models of two processes, or ""."""
    if name := lineage.find_difference(own["made"], other["made"]):
        return f"another result of {name}"
    if lineage.find_difference(own["patches"], other["patches"]):
        return 'other patches. A node may have changed a cached model: press "Free model and node cache"'
    if name := _find_other_model(own, other):
        return f'another model ({name[:MAX_NAME_CHARACTERS]}). Press "Free model and node cache"'
    return ""


def find_other_code(own: Identity, other: Identity) -> str:
    """Returns the label of a function or a constant that differs, or ""."""
    return surroundings.find_difference(own["surroundings"], other["surroundings"])


def _find_other_model(own: Identity, other: Identity) -> str:
    """A process may hold a weight in a form that cannot be read."""
    weights = own["weights"]
    differing = (name for name, sample in other["weights"].items() if not _is_close(weights.get(name, sample), sample))
    return results.find_difference(own["changes"], other["changes"]) or next(differing, "")


def _is_close(own: tuple[str, list[float]], other: tuple[str, list[float]]) -> bool:
    """Unequal GPUs may store a weight in different types, and float16 has no values between 0 and 6e-8."""
    rounding, floor = (MAX_BUFFER_ROUNDING, 0.0) if own[0] == other[0] else (lineage.MAX_WEIGHT_ROUNDING, 1e-7)
    limit = floor + rounding * max(map(abs, own[1]), default=0.0)
    return repr(own[1]) == repr(other[1]) or all(abs(a - b) <= limit for a, b in zip(own[1], other[1]))


def _is_setting(value: Any) -> bool:
    """ComfyUI chooses a ControlNet's type for each GPU, and may choose None."""
    return value is not None and type(value) not in description.DEVICE_TYPES and values.is_data(value)


def _identify_patches(patcher: Any, model_options: dict[str, Any]) -> Any:
    """Returns something that is equal for a patcher and its unchanged clone, within one process."""
    weights = {name: list(map(id, listed)) for name, listed in patcher.patches.items() if listed}
    inner = description.describe_state(patches.read_inner(patcher, model_options))
    return id(patcher.model), weights, inner, id(patcher.forced_hooks)
