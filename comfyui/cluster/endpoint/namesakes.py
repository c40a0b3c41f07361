# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""Selects this ComfyUI's file on a cluster whose PCs have different files of the same name.

A loader that replaces one of ComfyUI's must use the file that ComfyUI would have loaded. The id of that local file is
the expected id. same.py computes it from the file's content.
"""

from __future__ import annotations

from typing import Any

from ...errors import ClusterError, NeedsLocalModel
from .. import same
from ..cluster import Cluster

AMBIGUOUS = {"id": "several files"}  # The result for a name that the PCs use for different files.


def check_name(cluster: Cluster, name: str, expected_id: str, folder: str = "") -> str:
    """Checks that a name means the file with expected_id, and returns the name or id by which to ask the cluster.

    It returns the id only if the name means another file and the cluster has the expected file too. The name is
    preferred, because checking an id makes every PC scan all its folders. It sends no request if expected_id is
    empty, or if the latest check of the name has found that id. An empty folder means a diffusion model.
    """
    if not expected_id or cluster.get_checked_id(name, folder) == expected_id:
        return name
    by_name = _look_up(cluster, name, folder)
    if by_name is None or by_name["id"] == expected_id:
        return name
    by_id = _look_up(cluster, expected_id, folder)
    if by_id is None or by_id["id"] != expected_id:
        return name
    if by_id["warning"]:  # Its copies differ in bytes that the id does not cover.
        raise NeedsLocalModel(by_id["warning"].replace(expected_id, name))
    return expected_id


def identify_replaced_model(name: str, instead_of: str) -> str:
    """Returns the id of the local file instead_of (FOLDER/NAME) if that file has the given name.

    Otherwise it returns an empty text.
    """
    is_same_name = bool(instead_of) and instead_of.partition("/")[2].replace("\\", "/") == name
    return same.identify_local(instead_of) if is_same_name else ""


def _look_up(cluster: Cluster, reference: str, folder: str) -> dict[str, Any] | None:
    """Returns the result of Cluster.check, or AMBIGUOUS. None means no usable file."""
    try:
        return cluster.check(reference, folder)
    except ClusterError as e:
        if e.code not in ("not_found", "bad_request", "conflict"):
            raise
        return AMBIGUOUS if e.code == "bad_request" else None
