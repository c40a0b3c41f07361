# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""Double: the allocators of ComfyUI's own GPU."""

from . import LocalOnly


def make_prefetch_queue(queue, device, transformer_options):
    raise LocalOnly


def malloc_graph_enabled(device):
    raise LocalOnly


def cleanup_prefetch_queues():
    pass
