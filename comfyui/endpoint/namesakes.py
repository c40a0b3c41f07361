# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""Finds this ComfyUI's file on a cluster where another PC or ComfyUI has a different file of the same name."""

from __future__ import annotations

from typing import Any

from .. import same
from ..cluster import Cluster
from ..errors import ClusterError, NeedsLocalModel

AMBIGUOUS = {"id": "several files"}


def find_reference(cluster: Cluster, name: str, local_file: str, folder: str = "") -> str:
    """Returns the name, or the id of local_file (FOLDER/NAME) if the cluster has that file and the name means another.

    The name is preferred, because checking an id makes every PC scan all its folders. Once a name has meant
    the local file, this function sends no request. An empty folder means a diffusion model.
    """
    local_id = same.identify_local(local_file)
    if not local_id or cluster.get_checked_id(name, folder) == local_id:
        return name
    named = _check(cluster, name, folder)
    if named is None or named["id"] == local_id:
        return name
    own = _check(cluster, local_id, folder)
    if own is None or own["id"] != local_id:
        return name
    if own["warning"]:  # its copies differ in bytes that the id does not cover
        raise NeedsLocalModel(own["warning"].replace(local_id, name))
    return local_id


def _check(cluster: Cluster, reference: str, folder: str) -> dict[str, Any] | None:
    """Returns the result of Cluster.check, or AMBIGUOUS. None means no usable file, or an old coordinator."""
    try:
        return cluster.check(reference, folder)
    except ClusterError as e:
        if e.code not in ("not_found", "bad_request", "conflict"):
            raise
        return AMBIGUOUS if e.code == "bad_request" else None
