# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""Records what a model's Python does with weights that are on the cluster, and has the cluster compute it.

The graph format is described in docs/reference/recorded-graphs.md.
"""

from . import shortcuts, widening
from .api import call, is_recording, is_remote, redeclare, trace, weight
from .graph import Graph
from .recorder import Backend
from .refusal import Refused

shortcuts.install()
widening.install()

__all__ = ["Backend", "Graph", "Refused", "call", "is_recording", "is_remote", "redeclare", "trace", "weight"]
