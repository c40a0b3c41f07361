# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""Double: the library for dynamic VRAM."""

lib = None  # the native library, once it is loaded


def init(simple_vram_headroom):
    lib.set_simple_vram_headroom(simple_vram_headroom)
