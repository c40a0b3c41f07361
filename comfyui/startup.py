# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""Starts the pack. Importing the pack calls start: in ComfyUI, in a child that samples ahead, and in a script."""

from __future__ import annotations

import threading
from typing import Any

from .checks import exclusions, store, workflow_results
from .checks import installation as checks
from .checks import state as checks_state
from .cluster import cluster
from .cluster.endpoint import machine, offered_files, outage, remote_files, revisions
from .cluster.endpoint import state as endpoint_state
from .comfy_internals.host import (
    borrowing,
    console,
    entries,
    heap,
    input_copies,
    interrupt,
    removal,
    running_prompt,
    stale,
    versions,
)
from .comfy_internals.host import state as host_state
from .executor import installation
from .executor import state as executor_state
from .farm import routes as farm_routes
from .lru import LRU
from .nodes import quality_timer
from .nodes import state as nodes_state
from .setup import demo_weights, local_proxy, owner_codes, terminal
from .setup import routes as setup_routes
from .setup import state as setup_state
from .shared_forward import state as shared_forward_state
from .shared_forward.row_proofs import RowProofs
from .sidebar import page
from .split_model.deferred import loops
from .split_model.deferred import state as deferred_state
from .split_model.forwards import replicas
from .split_model.forwards import state as forwards_state
from .split_model.models import cfg_split, mmproj
from .split_model.models import state as models_state
from .split_model.recording import ahead, api, blobs, dirty_flags, guards, overrides, reading, reuse, snapshots
from .split_model.recording import state as recording_state
from .split_model.sampling import known_code
from .split_model.sampling import state as sampling_state
from .split_model.weights import module_copies, weight_guard
from .split_model.weights import state as weights_state


def start() -> None:
    """Creates the state, and then connects the pack to ComfyUI."""
    server = running_prompt.find_server()
    if not hasattr(endpoint_state, "cluster"):  # if ComfyUI loads the pack again, the existing models need their state
        _create_state(server)
    cfg_split.install()
    console.escape_unencodable_characters()
    input_copies.install(server)
    interrupt.install()
    page.serve(server)
    farm_routes.serve(server)
    setup_routes.install(server, lambda: executor_state.installation.describe()["readiness"])
    executor_state.installation.install(server, checks.create_hooks)
    heap.freeze_startup_objects()


def _create_state(server: Any) -> None:
    """No constructor starts a thread, reads a file or uses another of these objects."""
    host_state.borrower = borrowing.Borrower()
    host_state.entries = entries.Entries()
    host_state.removal = removal.Removal()
    host_state.version_notice = versions.Notice()
    host_state.wake_signal = interrupt.Signal()

    endpoint_state.cluster = cluster.Cluster()
    endpoint_state.machine = machine.Machine()
    endpoint_state.nodes_with_text = set()
    forwards_state.replicas = replicas.Directory()
    endpoint_state.offered_files = offered_files.OfferedFiles()
    endpoint_state.remote_files = remote_files.RemoteFiles()
    endpoint_state.revisions = revisions.Revisions()
    endpoint_state.waiter = outage.Waiter()

    recording_state.brought_files = blobs.BroughtFiles()
    recording_state.changing_inputs = LRU(ahead.MAX_KNOWN_GRAPHS)
    recording_state.code_snapshots = guards.CodeSnapshots()
    recording_state.collector = api.Collector()
    recording_state.downloads = reading.Downloads()
    recording_state.memories = dirty_flags.Memories()
    recording_state.module_calls = reuse.ModuleCalls()
    recording_state.overrides = overrides.Overrides()
    recording_state.snapshots = snapshots.Snapshots()

    sampling_state.code_searches = known_code.SearchCache()
    weights_state.keyframe_lock = threading.Lock()
    weights_state.originals = module_copies.Originals()
    deferred_state.prefetching_parts = loops.Deployments()
    models_state.towers = mmproj.TowerFinder()
    weights_state.weight_guard_lock = threading.Lock()

    shared_forward_state.checked_combinations = LRU(shared_forward_state.MAX_COMBINATIONS)
    shared_forward_state.row_proofs = RowProofs()

    nodes_state.loader_generations = stale.Generations(lambda forms: forms.refused or forms.watch.changes())
    nodes_state.read_demo_weights = demo_weights.read
    nodes_state.sampling_times = quality_timer.SamplingTimes()
    nodes_state.upload_generations = stale.Generations(weight_guard.WeightGuard.has_refused)

    setup_state.owner_codes = owner_codes.OwnerCodes(terminal.print_secret)
    setup_state.proxy_detector = local_proxy.Detector()

    endpoint_state.list_excluded_gpus = exclusions.Exclusions().list_gpus
    checks_state.results = workflow_results.Results(server)
    checks_state.stores = store.Stores()
    executor_state.installation = installation.Installation()
