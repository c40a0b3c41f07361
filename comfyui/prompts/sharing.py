# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""The options that the replaced loaders of a shared prompt get as hidden inputs."""

from __future__ import annotations

from typing import NamedTuple


class Sharing(NamedTuple):
    """How all GPUs together compute a prompt's diffusion models."""

    mixes_numerics: bool = False  # GPUs that round differently may share a forward.
    has_single_forwards: bool = False  # No two forwards can run at once, so a replica would be idle.
