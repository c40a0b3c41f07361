# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""Declares the objects in which this layer keeps the state of the process. startup.py creates them."""

from __future__ import annotations

from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from collections.abc import Callable, Sequence

    from ..cluster import Cluster
    from .machine import Machine
    from .offered_files import OfferedFiles
    from .outage import Waiter
    from .remote_files import RemoteFiles
    from .revisions import Revisions

cluster: Cluster
list_excluded_gpus: Callable[[], Sequence[str]]  # They have failed a check. It may raise ClusterError.
machine: Machine
nodes_with_text: set[str]  # The ids of the nodes below which late.show has left a text.
offered_files: OfferedFiles
remote_files: RemoteFiles
revisions: Revisions
waiter: Waiter
