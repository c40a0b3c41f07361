# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""Starts the pack. Importing the pack calls start: in ComfyUI, in a child that samples ahead, and in a script."""

from __future__ import annotations

import threading
from typing import Any

from . import cluster, lookahead, page, runtime
from .checking import store, workflow_results
from .deferred import loops
from .endpoint import machine, outage, revisions
from .forwards import forward_cache, replicas
from .host import borrowing, console, entries, heap, input_copies, interrupt, running_prompt, stale, versions
from .models import cfg_split, mmproj
from .node_classes import quality_timer
from .recording import api, blobs, dirty_flags, guards, overrides, reading, reuse, snapshots
from .sampling import known_code
from .setup import routes as setup_routes
from .weights import module_copies, weight_guard


def start() -> None:
    """Creates the state, and then connects the pack to ComfyUI."""
    server = running_prompt.find_server()
    if not hasattr(runtime, "cluster"):  # if ComfyUI loads the pack again, the existing models need their state
        _create_state(server)
    cfg_split.install()
    console.escape_unencodable_characters()
    input_copies.install(server)
    interrupt.install()
    page.serve(server)
    setup_routes.install(server, lambda: runtime.lookahead_status.read()["readiness"])
    lookahead.install(server, runtime.lookahead_status)
    heap.freeze_startup_objects()


def _create_state(server: Any) -> None:
    """No constructor starts a thread, reads a file or uses another of these objects."""
    runtime.borrower = borrowing.Borrower()
    runtime.entries = entries.Entries()
    runtime.version_notice = versions.Notice()
    runtime.wake_signal = interrupt.Signal()

    runtime.cluster = cluster.Cluster()
    runtime.forward_cache = forward_cache.ForwardCache()
    runtime.machine = machine.Machine()
    runtime.replicas = replicas.Directory()
    runtime.revisions = revisions.Revisions()
    runtime.waiter = outage.Waiter()

    runtime.brought_files = blobs.BroughtFiles()
    runtime.changing_inputs = {}
    runtime.code_snapshots = guards.CodeSnapshots()
    runtime.collector = api.Collector()
    runtime.downloads = reading.Downloads()
    runtime.memories = dirty_flags.Memories()
    runtime.module_calls = reuse.ModuleCalls()
    runtime.overrides = overrides.Overrides()
    runtime.snapshots = snapshots.Snapshots()

    runtime.code_searches = known_code.SearchCache()
    runtime.keyframe_lock = threading.Lock()
    runtime.originals = module_copies.Originals()
    runtime.prefetching_parts = loops.Deployments()
    runtime.towers = mmproj.TowerFinder()
    runtime.weight_guard_lock = threading.Lock()

    runtime.loader_generations = stale.Generations(lambda forms: forms.refused or forms.watch.changes())
    runtime.sampling_times = quality_timer.SamplingTimes()
    runtime.upload_generations = stale.Generations(weight_guard.WeightGuard.has_refused)

    runtime.check_results = workflow_results.Results(server)
    runtime.check_stores = store.Stores()
    runtime.lookahead_status = lookahead.Status()
