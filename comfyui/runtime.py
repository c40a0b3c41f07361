# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""Declares the objects that hold the state of this process. Only startup.py creates and assigns them.

ComfyUI creates the nodes and calls the replaced functions, so the pack cannot pass these objects to that code.
A module may use an object only if it may import the object's class, and never while the module is being imported.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from threading import Lock

    from .checking.store import Stores
    from .checking.workflow_results import Results
    from .cluster import Cluster
    from .deferred.loops import Deployments
    from .endpoint.machine import Machine
    from .endpoint.outage import Waiter
    from .endpoint.revisions import Revisions
    from .forwards.forward_cache import ForwardCache
    from .forwards.replicas import Directory
    from .host.borrowing import Borrower
    from .host.entries import Entries
    from .host.interrupt import Signal
    from .host.stale import Generations
    from .host.versions import Notice
    from .lookahead import Status
    from .models.mmproj import TowerFinder
    from .node_classes.quality_timer import SamplingTimes
    from .recording.ahead import ChangingInputs
    from .recording.api import Collector
    from .recording.blobs import BroughtFiles
    from .recording.dirty_flags import Memories
    from .recording.guards import CodeSnapshots
    from .recording.overrides import Overrides
    from .recording.reading import Downloads
    from .recording.reuse import ModuleCalls
    from .recording.snapshots import Snapshots
    from .sampling.known_code import SearchCache
    from .weights.module_copies import Originals

# ComfyUI's process
borrower: Borrower
entries: Entries
version_notice: Notice
wake_signal: Signal

# The cluster and its forwards
cluster: Cluster
forward_cache: ForwardCache
machine: Machine
replicas: Directory
revisions: Revisions
waiter: Waiter

# Recording
brought_files: BroughtFiles
changing_inputs: ChangingInputs  # shared by the predictors of all runs
code_snapshots: CodeSnapshots
collector: Collector
downloads: Downloads
memories: Memories
module_calls: ModuleCalls
overrides: Overrides
snapshots: Snapshots

# Weights and models
code_searches: SearchCache
keyframe_lock: Lock  # guards ComfyUI's keyframes, which the threads of a step's conditions share
originals: Originals
prefetching_parts: Deployments
towers: TowerFinder
weight_guard_lock: Lock  # guards the checks of all WeightGuards, which may watch the same tensors

# Node classes
loader_generations: Generations  # by the entry of the loader's menu
sampling_times: SamplingTimes
upload_generations: Generations  # of Run on the cluster, by kind of input

# Sampling ahead, and its checks
check_results: Results
check_stores: Stores
lookahead_status: Status
