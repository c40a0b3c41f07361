# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""Double: the state of expanded nodes."""


class GraphBuilder:
    _default_prefix_root = ""
