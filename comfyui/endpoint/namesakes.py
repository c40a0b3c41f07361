# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""Finds this ComfyUI's file on a cluster where another PC or ComfyUI has a different file of the same name."""

from __future__ import annotations

from .. import same
from ..cluster import Cluster
from ..errors import ClusterError

AMBIGUOUS = "ambiguous"  # in place of an id


def find_reference(cluster: Cluster, name: str, local_file: str, folder: str = "") -> str:
    """Returns the name, or the id of local_file (FOLDER/NAME) if the cluster has that file and the name means another.

    The name is preferred, because checking an id makes every PC scan all its folders. Once a name has meant
    the local file, this function sends no request. folder is that of Cluster.check.
    """
    local_id = same.identify_local(local_file)
    if not local_id or cluster.get_checked_id(name, folder) == local_id:
        return name
    has_namesake = _find_id(cluster, name, folder) not in ("", local_id)
    return local_id if has_namesake and _find_id(cluster, local_id, folder) == local_id else name


def _find_id(cluster: Cluster, reference: str, folder: str) -> str:
    """Returns "" if the reference means no usable file, or if the coordinator is too old to tell."""
    try:
        return str((cluster.check(reference, folder) or {}).get("id", ""))
    except ClusterError as e:
        if e.code not in ("not_found", "bad_request", "conflict"):
            raise
        return AMBIGUOUS if e.code == "bad_request" else ""
