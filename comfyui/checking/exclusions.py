# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""Lists the GPUs that no deployment of this ComfyUI may use, also while Use my other GPUs is off."""

from __future__ import annotations

from ..lookahead.driver.hardware import gpus
from .store import open_store


def list_excluded_gpus() -> list[str]:
    """Returns names for a spec's excludes. It asks the cluster only after a failed check, and may raise ClusterError.

    An absent PC counts as a whole, because it could return during a run and get a replica.
    """
    store = open_store()
    failed = {each.pc.name for each in store.list_outcomes() if not each.has_passed and not each.is_overridden}
    if not failed:
        return []
    answer = gpus.read_nodes({})
    absent = failed.intersection(gpus.list_node_names(answer)).difference(node["name"] for node in answer["nodes"])
    return sorted(absent.union(gpu.name for gpu in gpus.list_gpus(answer, {}, gpus.Usage()) if store.is_excluded(gpu)))
