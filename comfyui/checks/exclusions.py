# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""Lists the GPUs that no deployment of this ComfyUI may use, also while Use my other GPUs is off."""

from __future__ import annotations

from ..workers.hardware import gpus
from .store import Outcome, open_store


class Exclusions:
    """Remembers which failures a repair has ended, because the cluster does not list the GPUs of an absent PC."""

    def __init__(self) -> None:
        self._ended: frozenset[Outcome] = frozenset()  # They matched no GPU when their PC was last listed.

    def list_gpus(self) -> list[str]:
        """Returns names for a spec's excludes. After a failed check it asks the cluster, and may raise ClusterError.

        An absent PC counts as a whole, because it could return during a run and get a replica.
        """
        store = open_store()
        outcomes = store.list_outcomes()
        failures = {each for each in outcomes if each.blames_gpu and not each.is_overridden}
        if not failures:
            return []
        answer = gpus.read_nodes({})
        excluded = [gpu for gpu in gpus.list_all_gpus(answer) if store.is_excluded(gpu)]
        matched = {each for gpu in excluded for each in store.list_for_gpu(gpu)}
        devices = {node["name"]: node.get("devices") for node in answer["nodes"]}
        # A lost device is listed without its identity.
        identified = {name for name, listed in devices.items() if listed and not any(d.get("lost") for d in listed)}
        self._ended = self._ended.union(each for each in failures if each.pc.name in identified) - matched
        # A later check with another driver or version proves a repair, also after a restart of ComfyUI.
        latest = {(each.pc.name, each.pc.device): each.pc for each in outcomes}
        failed = {each.pc.name for each in failures - self._ended if each.pc in latest.values()}
        absent = failed.intersection(gpus.list_node_names(answer)).difference(devices)
        return sorted(absent.union(gpu.name for gpu in excluded))
