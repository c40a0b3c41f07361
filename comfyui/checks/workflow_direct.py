# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""Reads the result of Check with my workflow from a job, which has run the whole workflow on another GPU."""

from __future__ import annotations

from typing import Any

from ..errors import ClusterError
from ..workers.job_data.preparation import JobData
from ..workers.protocol.messages import name_outputs
from .workflow_measures import Times
from .workflow_plan import Repetition


def read_result(repetition: Repetition, data: JobData) -> tuple[list[Any], Times]:
    """Returns the images and the times of a job that has ended. It raises ClusterError."""
    job = data.job
    outputs = data.results.read(name_outputs(repetition.image[0])) if data.results else None
    if data.results is None or outputs is None:
        raise ClusterError(job.error or "it has made no image; check with a workflow that has ComfyUI's own decoder")
    times = Times(loading=job.pace.last_report - job.pace.start)
    timed_samplers = job.pace.time_samplers()
    for node in repetition.nodes & repetition.plan.sampled:
        seconds = data.results.count_seconds(node)
        if node in timed_samplers:  # Its first step includes loading.
            times.sampling += min(seconds, timed_samplers[node].step_seconds * timed_samplers[node].steps)
        elif node in repetition.samplers:
            times.sampling += seconds
        else:
            times.decoding += seconds
    times.loading = max(0.0, times.loading - times.computing)
    return outputs[repetition.image[1]], times
