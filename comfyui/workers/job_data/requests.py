# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""Makes the request that a child gets for a job."""

from __future__ import annotations

from collections.abc import Mapping

from ...prompts import graph, plan
from ...prompts.graph import Prompt
from ...scheduler.queued import Outputs
from ...scheduler.workers.job import Job, Purpose
from ..hardware import memory
from ..protocol import payload
from ..protocol.messages import JobRequest

SHARED_KEYS = ("extra_pnginfo",)  # Nodes read these keys of extra_data. The others may hold a user's credentials.

Payloads = dict[str, bytes]  # By the digests of their content.


def make_bare_request(job: Job, prompt: Prompt, targets: list[str]) -> JobRequest:
    """Returns a request that only runs some nodes. The sender sets its epoch, inputs, limits, settings and code."""
    item = job.item
    # The copies matter, because ComfyUI's execution thread may add keys to the nodes meanwhile.
    original = {node: value.copy() for node, value in (item.prompt or prompt).items()}
    for value in original.values():
        value.pop("is_changed", None)
    return {
        "type": "job",
        "id": job.id,
        "epoch": "",
        "prompt": prompt,
        "original": original,
        "targets": targets,
        "extra_data": {key: item.extra_data[key] for key in SHARED_KEYS if key in item.extra_data},
        "inputs": [],
        "sampled": [],
        "final": [],
        "saving": [],
        "unexpandable": [],
        "serves_rows": job.purpose is Purpose.ROWS,
        "warms_up": job.warms_up,
        "tries_steps": job.tries_steps,
        "source_files": {},
        "checked_code": "",
        "adoptable": [],
        "exported": {},
        "skipped_loaders": [],
        "gpu_model": "",
        "torch_settings": {},
        "replaced_code": {},
        "returned": {job.returned[0]: [job.returned[1]]} if job.returned else {},
        "direct_children": 0,
        "copy_growth_bytes": None,
    }


def make_request(job: Job, sent: Mapping[str, Outputs], encoder: payload.Cache) -> tuple[JobRequest, Payloads]:
    """Returns the request for a prompt, and the outputs of its sent nodes."""
    planned = job.own_plan
    prompt = dict(job.cut.prompt)
    payloads = {}
    for node, outputs in sent.items():
        used = [values if socket in planned.shareable[node] else [] for socket, values in enumerate(outputs)]
        digest, data = encoder.encode(used, f"the output of {graph.describe_node(job.item.prompt, node)}")
        prompt[node] = graph.with_inputs(prompt[node], {"digest": digest})
        payloads[digest] = data
    encoder.keep_only(payloads)
    links = {node: list(graph.links(value).values()) for node, value in prompt.items()}
    model_users = [node for node in prompt if not job.plan.objects.isdisjoint(links[node])]
    sources = {source for listed in links.values() for source, _ in listed}
    unused = (node for node in job.cut.targets if node not in sources and node not in planned.samplers)
    request = make_bare_request(job, prompt, job.cut.targets)
    request["sampled"] = sorted(job.plan.sampled & prompt.keys())
    request["final"] = [node for node in unused if planned.classes[node].is_pure]
    request["saving"] = [node for node in prompt if planned.classes[node].is_output and node not in model_users]
    request["unexpandable"] = model_users
    if job.purpose.has_results:
        request["exported"] = _list_exported(job)
        request["gpu_model"] = memory.identify_gpu_model()
    return request, payloads


def _list_exported(job: Job) -> dict[str, list[int]]:
    """Returns the nodes and sockets of a job whose values go to nodes that its child does not run."""
    in_child = {node for node, value in job.cut.prompt.items() if value["class_type"] != plan.INPUT_NODE}
    outside = (job.item.prompt[node] for node in job.plan.digests.keys() - in_child)
    exported: dict[str, list[int]] = {}
    for source, socket in sorted({link for value in outside for link in graph.links(value).values()}):
        if source in in_child:
            exported.setdefault(source, []).append(socket)
    return exported
