# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""Decides which jobs a guest with another version of ComfyUI gets, and judges its repeats."""

from __future__ import annotations

import logging
import re
from collections.abc import Callable

from ....prompts import graph
from ...core import events
from ...core.retries import failures
from ...core.retries.versions import GuestVersion
from ...core.workers.job import Job, Purpose
from ...protocol.messages import JobFailure, Sources
from .. import stored_proofs
from ..job_data.node_results import NodeResults
from ..planning import sources, version_keys
from . import version_repeats

log = logging.getLogger("distorch")

NUMBER = re.compile(r"[0-9A-Za-z.+-]{1,32}")
WITHOUT_RESULTS = (Purpose.READINESS, Purpose.CHECK, Purpose.PRELOAD, Purpose.VERSION)  # No prompt uses theirs.


class GuestVersions:
    """Any thread may use it."""

    def __init__(self, post: Callable[[events.Event], object], store: stored_proofs.Store) -> None:
        self._post = post
        self._store = store
        self._differs: dict[str, bool] = {}  # By GPU, as of its guest's latest job.

    def differs(self, gpu: str) -> bool:
        return self._differs.get(gpu, False)

    def admits(self, job: Job, own: Sources, other: Sources) -> bool:
        """Returns whether a job may run although the two ComfyUIs differ. It reports the guest's version."""
        version = self._report(job.gpu, own, other)
        if version is None:
            return False
        if job.purpose in WITHOUT_RESULTS or job.plan.missing_files:  # ComfyUI then has no image to compare with.
            return True
        # The plan's key may be outdated, because a file may be new.
        return job.has_output_plan and version.has_proven(version_keys.make_key(job.own_plan), job.has_equal_gpu)

    def judge(self, job: Job, sent: NodeResults, own: Sources, other: Sources) -> JobFailure | None:
        """Stores the proof of a finished repeat, or returns why there is none."""
        if node := version_repeats.find_difference(job, sent):
            name = graph.describe_node(job.item.prompt, node)
            doubt = "" if job.has_equal_gpu else ", or its GPU rounds too differently for a proof"
            summary = f"{name} gives another result in its ComfyUI ({_read_number(other)}){doubt}. Update both"
        elif version_keys.make_key(job.own_plan) != job.plan.version_key:
            summary = "a model file was replaced during the test of its ComfyUI"
        else:
            self._store.add(_name_pair(own, other, job.has_equal_gpu), job.plan.version_key)
            self._report(job.gpu, own, other)
            how = "exactly" if job.has_equal_gpu else "within rounding"
            log.info("distorch: %s's ComfyUI (%s) has repeated this workflow %s", job.gpu, _read_number(other), how)
            return None
        return {"stage": failures.PREPARE, "summary": summary, "error": "", "traceback": "", "is_private": True}

    def _report(self, gpu: str, own: Sources, other: Sources) -> GuestVersion | None:
        """Returns None for equal sources, and for those that have changed since their process began."""
        version = None
        if own["comfyui"] != other["comfyui"] and sources.UPDATED not in (own["comfyui"], other["comfyui"]):
            exact, rounded = (self._store.list_keys(_name_pair(own, other, each)) for each in (True, False))
            version = GuestVersion(_read_number(other), exact, rounded)
        self._differs[gpu] = version is not None
        self._post(events.GuestVersionRead(gpu, version))
        return version


def _name_pair(own: Sources, other: Sources, is_exact: bool) -> str:
    return graph.digest([own["comfyui"], other["comfyui"]]) + ("" if is_exact else " within rounding")


def _read_number(other: Sources) -> str:
    return other["version"] if NUMBER.fullmatch(other["version"]) else "unknown"
