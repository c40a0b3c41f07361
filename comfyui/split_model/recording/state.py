# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""Declares the objects in which this layer keeps the state of the process. startup.py creates them."""

from __future__ import annotations

from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from .ahead import ChangingInputs
    from .api import Collector
    from .blobs import BroughtFiles
    from .dirty_flags import Memories
    from .guards import CodeSnapshots
    from .overrides import Overrides
    from .reading import Downloads
    from .reuse import ModuleCalls
    from .snapshots import Snapshots

brought_files: BroughtFiles
changing_inputs: ChangingInputs  # shared by the predictors of all runs
code_snapshots: CodeSnapshots
collector: Collector
downloads: Downloads
memories: Memories
module_calls: ModuleCalls
overrides: Overrides
snapshots: Snapshots
