# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""Makes a worker's repeat of a prompt, and compares it with ComfyUI's own results.

docs/design/checks.md explains the limits.
"""

from __future__ import annotations

import dataclasses
import math
from collections.abc import Mapping
from typing import Any, NamedTuple

import numpy as np
import torch

from ...node_outputs.calls import keys
from ...node_outputs.calls import results as call_results
from ...node_outputs.calls.first_steps import FirstSteps
from ...node_outputs.outputs import results
from ...prompts import graph
from ...prompts.graph import Prompt
from ...prompts.plan import INPUT_NODE, make_stand_in
from ...scheduler.retries import failures
from ...scheduler.workers.job import Job
from ..job_data.node_results import NodeResults
from ..planning import files
from ..protocol import messages, payload

# These three apply to an unequal GPU. An error is a relative L2 error.
ROUNDING_FACTOR = 4  # A step's error may be so many times the effect of first_steps.DISTURBANCE.
MAX_STEP_ERROR = 0.2  # It applies if that effect is large.
MAX_OUTPUT_ERROR = 0.02  # It applies to a node that does not sample.


class OwnResult(NamedTuple):
    """ComfyUI's result of one node."""

    outputs: list[list[Any] | None]  # It has None for each output that holds objects.
    first_steps: FirstSteps | None  # Those of its first sampling.
    model: object = None  # See Checks.describe_model.


@dataclasses.dataclass(frozen=True)
class OwnResults:
    """The value of Reference.results."""

    nodes: Mapping[str, OwnResult]
    code: Mapping[str, str]  # See ReplacedCode.describe.
    stamps: Mapping[files.Reference, files.Stamps]  # Those that the prompt's files had when ComfyUI loaded them.


class Repeat(NamedTuple):
    """The results of a check's job. Another PC may have sent any values."""

    nodes: Mapping[str, Any]  # Each is an outputs.results.Result, or None if it is lost.
    codes: list[dict[str, str]]  # The different results of ReplacedCode.describe before those nodes.
    is_partial: bool = False  # The job has failed after those nodes.


def read_own(job: Job) -> OwnResults:
    assert job.reference is not None and isinstance(job.reference.results, OwnResults)
    return job.reference.results


def read_repeat(job: Job, sent: NodeResults) -> Repeat:
    """Call it once for a job, because a large result can be read only once."""
    nodes: dict[str, Any] = {}
    codes = []
    for node in filter(sent.has_result, job.cut.prompt):
        try:
            code = {str(label): str(each) for label, each in sent.read(results.name_conditions(node))["code"].items()}
            nodes[node] = sent.read_result(node)
        except Exception:
            nodes[node] = None
        else:
            codes += [] if code in codes else [code]
    return Repeat(nodes, codes)


def has_changed_files(job: Job) -> bool:
    return any(files.stamp_reference(reference) != stamps for reference, stamps in read_own(job).stamps.items())


def refuse(summary: str) -> messages.JobFailure:
    return {"stage": failures.PREPARE, "summary": summary, "error": "", "traceback": "", "is_private": True}


def give_own_inputs(job: Job, prompt: Prompt) -> tuple[Prompt, set[str], dict[str, bytes]]:
    """Returns a prompt in which each node gets ComfyUI's data instead of the worker's.

    It also returns the nodes whose outputs that data replaces, and the data by its digests.
    """
    own = read_own(job).nodes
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


def find_difference(job: Job, sent: Mapping[str, Any]) -> str:
    """Returns the first node whose result is not ComfyUI's, or ""."""
    own = read_own(job).nodes
    for node in job.cut.prompt:  # Each node follows its ancestors.
        if node not in sent:
            if node in job.own_plan.samplers:
                return node
            continue
        try:
            if not matches(own.get(node), sent[node], job.has_equal_gpu):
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
