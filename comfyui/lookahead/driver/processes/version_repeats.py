# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""Makes a guest's repeat of a prompt, and compares it with ComfyUI's own results.

docs/design/direct-jobs.md explains the limits.
"""

from __future__ import annotations

import math
from collections.abc import Mapping
from typing import Any, NamedTuple

import numpy as np
import torch

from ....host import values
from ....prompts import graph
from ....prompts.graph import Prompt
from ....prompts.plan import INPUT_NODE, make_stand_in
from ...calls import keys
from ...calls import results as call_results
from ...calls.first_steps import FirstSteps
from ...core.queued import Outputs
from ...core.workers.job import Job
from ...protocol import payload
from ..job_data.node_results import NodeResults

# These three apply to an unequal GPU. An error is a relative L2 error.
ROUNDING_FACTOR = 4  # A step's error may be so many times the effect of first_steps.DISTURBANCE.
MAX_STEP_ERROR = 0.2  # It applies if that effect is large.
MAX_OUTPUT_ERROR = 0.02  # Of a node that does not sample.


class OwnResult(NamedTuple):
    """ComfyUI's result of one node."""

    outputs: list[list[Any] | None]  # It has None for each output that holds objects.
    first_steps: FirstSteps | None  # Those of its first sampling.


def describe_own(outputs: Outputs, first_steps: FirstSteps | None) -> OwnResult:
    return OwnResult([listed if values.is_data(listed) else None for listed in outputs], first_steps)


def give_own_inputs(job: Job, prompt: Prompt) -> tuple[Prompt, set[str], dict[str, bytes]]:
    """Returns a prompt in which each node gets ComfyUI's data instead of the guest's.

    It also returns the nodes whose outputs that data replaces, and the data by its digests.
    """
    own = _read_own(job)
    given: dict[str, Any] = {}
    rewired = {}
    replaced = set()
    payloads = {}
    encoder = payload.Cache()
    for node, value in prompt.items():
        links = {}
        for name, (source, socket) in graph.links(value).items():
            if source in own and (listed := own[source].outputs[socket]) is not None:
                digest, data = encoder.encode([listed], f"the output of {graph.describe_node(job.item.prompt, source)}")
                payloads[digest] = data
                given[digest] = make_stand_in(INPUT_NODE, digest=digest)
                links[name] = [digest, 0]
                replaced.add(source)
        rewired[node] = graph.with_inputs(value, links)
    return {**given, **rewired}, replaced, payloads


def find_difference(job: Job, sent: NodeResults) -> str:
    """Returns the first node whose result is not ComfyUI's, or ""."""
    own = _read_own(job)
    for node in job.cut.prompt:  # Each node follows its ancestors.
        if not sent.has_result(node):
            if node in job.own_plan.samplers:
                return node
            continue
        try:
            if not matches(own.get(node), sent.read_result(node), job.has_equal_gpu):
                return node
        except Exception:  # Another PC may send any values.
            return node
    return ""


def matches(own: OwnResult | None, result: Mapping[str, Any], is_exact: bool) -> bool:
    """result is an outputs.results.Result."""
    if own is None:
        return all(listed is None for listed in result["outputs"])
    if is_exact or own.first_steps is None:
        return measure_error(own.outputs, result["outputs"]) <= (0 if is_exact else MAX_OUTPUT_ERROR)
    steps = result["first_steps"]
    if not steps["tensors"] or call_results.find_other_rounded(own.first_steps["arguments"], steps["arguments"]):
        return False
    compared = zip(own.first_steps["tensors"], steps["tensors"], steps["disturbed"], strict=True)
    return all(
        measure_error(expected, tensor) <= min(ROUNDING_FACTOR * measure_error(tensor, disturbed), MAX_STEP_ERROR)
        for expected, tensor, disturbed in compared
    )


def measure_error(own: Any, other: Any) -> float:
    """Returns the largest relative L2 error of the tensors in two values. Any other difference gives infinity."""
    if isinstance(own, list | tuple) and isinstance(other, list | tuple) and len(own) == len(other):
        return max(map(measure_error, own, other), default=0.0)
    if isinstance(own, dict) and isinstance(other, dict) and own.keys() == other.keys():
        return max((measure_error(own[name], other[name]) for name in own), default=0.0)
    if isinstance(own, torch.Tensor) and isinstance(other, torch.Tensor):
        return _measure_tensor_error(own.cpu(), other.cpu())
    if getattr(own, "is_nested", False) and getattr(other, "is_nested", False):
        return measure_error(keys.list_parts(own), keys.list_parts(other))
    return 0.0 if type(own) is type(other) and np.array_equal(own, other) else math.inf


def _measure_tensor_error(own: torch.Tensor, other: torch.Tensor) -> float:
    if own.shape != other.shape:
        return math.inf
    if own.dtype == other.dtype and torch.equal(own, other):
        return 0.0
    if not own.is_floating_point() or own.dim() == 1 and not call_results.is_close("sigmas", own, other):
        return math.inf
    # A text's first token can be far larger than all others, so each token of a conditioning counts by itself.
    rows = own.shape[0] * own.shape[1] if own.dim() == 3 else 1
    expected = own.float().reshape(rows, -1)
    differences = (expected - other.float().reshape(rows, -1)).norm(dim=1)
    error = float(torch.where(differences == 0, 0, differences / expected.norm(dim=1)).max())
    return error if error > 0 else math.inf  # That also excludes NaN.


def _read_own(job: Job) -> Mapping[str, OwnResult]:
    assert isinstance(job.subject, Mapping)
    return job.subject
