# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""The error with which a worker refuses a node."""


class MustStay(Exception):
    """A node must run in ComfyUI. The text completes a sentence that begins with that node."""
