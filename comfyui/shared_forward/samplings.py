# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""Turns the arguments of a sampling into data for a partner, and back. The partner has only the models."""

from __future__ import annotations

import copy
import uuid
from collections.abc import Callable
from typing import Any, TypedDict

import comfy.clip_vision
import comfy.samplers

from ..comfy_internals.host import values
from ..comfy_internals.host.call_cache import Call
from ..node_outputs.calls import keys
from ..node_outputs.calls.keys import NoKey
from .models import Models, is_control, read_control

SENT_ARGUMENTS = ("noise", "latent_image", "sigmas", "denoise_mask", "seed")
KIND = "distorch object"  # A dictionary with this key stands for an object.
PREVIOUS_CONTROL = "previous_controlnet"
# A pack's node may write into these, or set the last two, which a ControlNet otherwise computes from the first two.
HINTS = ("cond_hint_original", "extra_concat_orig", "cond_hint", "extra_concat")


class Sampling(TypedDict):
    """It begins a sampling, and ends the previous one. The child replies with a steps.Greeting."""

    model: int  # An index into Models.patchers.
    conditions: dict[str, Any]  # The guider's, by name.
    # Each ControlNet is one of Models.controls with other values of some attributes, such as the hint of a tile.
    controls: list[tuple[int, dict[str, Any]]]
    arguments: dict[str, Any]  # See SENT_ARGUMENTS.


def pack(call: Call, models: Models, index: int) -> Sampling:
    """Raises NoKey for a condition with an object that a partner cannot rebuild."""
    numbers: dict[int, int] = {}  # By the id of each ControlNet. ComfyUI batches the conditions that have the same one.
    controls: list[tuple[int, dict[str, Any]]] = []

    def pack_object(value: Any, name: Any) -> Any:
        if type(value) is uuid.UUID:
            return {KIND: "uuid", "value": value.hex}
        if type(value) is comfy.clip_vision.Output:
            return {KIND: "image embedding", "value": _convert(vars(value), pack_object)}
        if is_control(value):
            if id(value) not in numbers:
                template, changes = _find_template(value, models)
                controls.append((template, _convert(changes, pack_object)))
                numbers[id(value)] = len(controls) - 1
            return {KIND: "control", "value": numbers[id(value)]}
        if not values.is_data(value):
            raise NoKey(f"a conditioning's {name}")
        return value

    given = keys.bind(call).arguments
    conditions = _convert(call.args[0].original_conds, pack_object)
    arguments = {name: given[name] for name in SENT_ARGUMENTS}
    return Sampling(model=index, conditions=conditions, controls=controls, arguments=arguments)


def unpack(sampling: Sampling, models: Models) -> Call:
    """Returns a sampling without a sampler. It builds no other classes than those that pack names."""
    controls: list[Any] = []

    def unpack_object(value: Any, _: Any) -> Any:
        if type(value) is not dict:
            return value
        if value[KIND] == "uuid":
            return uuid.UUID(value["value"])
        if value[KIND] == "control":
            return controls[value["value"]]
        embedding = comfy.clip_vision.Output()
        vars(embedding).update(_convert(value["value"], unpack_object))
        return embedding

    for template, changes in sampling["controls"]:
        control = copy.copy(models.controls[template])
        converted = _convert(changes, unpack_object)
        vars(control).update({name: converted[name] for name in converted.keys() & vars(control).keys()})
        controls.append(control)
    guider = comfy.samplers.CFGGuider(models.patchers[sampling["model"]])
    guider.original_conds = _convert(sampling["conditions"], unpack_object)
    arguments = {name: sampling["arguments"][name] for name in SENT_ARGUMENTS}
    return Call(keys.SAMPLING, comfy.samplers.CFGGuider.sample, (guider,), {**arguments, "sampler": None})


def _convert(value: Any, convert_leaf: Callable[[Any, Any], Any], name: Any = "") -> Any:
    """Returns a copy of nested containers. convert_leaf gets each other value, with its key."""
    if type(value) is dict and KIND not in value:
        return {key: _convert(item, convert_leaf, key) for key, item in value.items()}
    if type(value) in (list, tuple):
        return type(value)(_convert(item, convert_leaf, name) for item in value)
    return convert_leaf(value, name)


def _find_template(control: Any, models: Models) -> tuple[int, dict[str, Any]]:
    """Returns the received ControlNet that differs least from one of a sampling, and the attributes that differ."""
    members = read_control(control)
    always_sent = {name: vars(control).get(name) for name in (PREVIOUS_CONTROL, *HINTS)}
    found = []
    for index, template in enumerate(models.controls):
        known = read_control(template)
        changes = {name: value for name, value in members.items() if value is not known.get(name)}
        is_data = all(name == PREVIOUS_CONTROL or values.is_data(value) for name, value in changes.items())
        if type(template) is type(control) and known.keys() == members.keys() and is_data:
            found.append((index, {**changes, **always_sent}))
    if not found:
        raise NoKey("a ControlNet that its node has loaded or changed")
    return min(found, key=lambda each: len(each[1]))
