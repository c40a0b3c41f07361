# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""What a child reports about a node. Both reports hold only the types that host/values.py can encode."""

from __future__ import annotations

import random
from typing import Any, TypedDict

import comfy.model_management
import numpy as np
import torch

from ...comfy_internals.host.file_stamps import Stamps
from ...prompts.graph import Link
from ...scheduler.queued import Inputs
from ..calls import results as call_results
from ..calls.first_steps import FirstSteps
from ..variables.usage import Usage
from . import absent, lineage, tracer
from .lineage import Traced
from .shown import Shown

Generators = dict[str, Any]  # The states of the global random generators, by name.
# A worker with another kind of device than ComfyUI's sends this name instead of its device's. Its value is a pair: the
# worker's own state, and the seed or the state that the generator of ComfyUI's device would have.
COUNTERPART = "counterpart"


class Conditions(TypedDict):
    """All that decides a node's outputs. A child sends it before they exist, so that no prompt awaits a wrong job."""

    key: lineage.Key
    forwarded: dict[str, Link]  # By input: the earlier result of this job whose data it has. See identify_forwarded.
    changes: dict[str, str]  # See Tracer.describe_changes.
    code: dict[str, str]  # See ReplacedCode.describe.


class Result(TypedDict):
    outputs: list[list[Any] | None]  # It has None for each output that holds objects.
    shown: Shown
    is_repeated: bool  # ComfyUI runs the node too, for those objects. Otherwise it has proxies for them.
    files: Stamps  # Those that the node and its ancestors have read. A guest has the fingerprints of pack_files.
    variables: Usage
    unused_code: list[str]  # See UnusedCode.list_unused.
    generators_before: Generators  # Those from which it has drawn without seeding them.
    generators_after: Generators  # Those that it has used.
    leaves_state: bool  # It has changed an object or replaced a function, which a later node may notice.
    last_step: list[Any]  # The index, the denoised latent and the step count of its last sampling, if it has one.
    first_steps: FirstSteps | None  # Only a job that tries steps sends them.


def name_conditions(node: str) -> str:
    return f"conditions {node}"


def identify_forwarded(listed: list[Any], producers_key: lineage.Key, socket: int) -> Traced:
    """Returns an adopted output so that it counts by the key of its node, and is not hashed.

    That is valid only for the values that the child has sent in this job, before any other node has received them.
    """
    return lineage.trace(listed, lineage.of_adopted(producers_key, socket))


def make_proxy(node: absent.SkippedNode | None, key: lineage.Key, socket: int, inputs: Inputs) -> Traced:
    """Returns the value that stands for an adopted node's objects. key and inputs belong to that node.

    A child makes the same proxy without a node, so that both processes describe a receiver's inputs alike.
    """
    proxy = absent.Absent([node, socket, *tracer.list_patchers(inputs)])
    return lineage.trace([proxy], lineage.of_adopted(key, socket))


def read_conditions(
    node_tracer: tracer.Tracer, node: str, cls: Any, inputs: Inputs, code: dict[str, str]
) -> Conditions:
    """code is from ReplacedCode.describe. It raises NoKey, or any error for an object that cannot be searched."""
    return {
        "key": node_tracer.describe_inputs(node, cls, inputs).make_key(node_tracer.call_keys.digests.compute),
        "forwarded": {},
        "changes": node_tracer.describe_changes(tracer.list_patchers(inputs)),
        "code": code,
    }


def find_difference(own: dict[str, str], other: dict[str, str]) -> str:
    """Returns a name whose entry differs between two processes, or ""."""
    return min((name for name, _ in own.items() ^ other.items()), default="")


def seed_generators() -> None:
    """Seeds them at random, because ComfyUI continues from the states of the child's previous job."""
    random.seed()
    np.random.seed()
    torch.manual_seed(random.getrandbits(63))


def read_generators() -> Generators:
    kind, words, *rest = np.random.get_state()
    states = {name: state.numpy().tobytes() for name, state in call_results.read_generators().items()}
    return {**states, "python": random.getstate(), "numpy": (kind, np.asarray(words).tolist(), *rest)}


def resolve_counterpart(sent: Generators) -> Generators:
    """Returns a worker's generators with the names and the states that they have in ComfyUI."""
    states = {name: state for name, state in sent.items() if name != COUNTERPART}
    device = comfy.model_management.get_torch_device()
    if COUNTERPART in sent and device.type != "cpu" and device.type in call_results.list_generators():
        _, state = sent[COUNTERPART]
        if isinstance(state, int):
            state = torch.Generator(device).manual_seed(state).get_state().numpy().tobytes()
        states[device.type] = state
    return states


def set_generators(states: Generators) -> None:
    for name, state in states.items():
        if name == "python":
            random.setstate(state)
        elif name == "numpy":
            np.random.set_state(state)
        else:
            call_results.list_generators()[name].set_rng_state(torch.frombuffer(bytearray(state), dtype=torch.uint8))
