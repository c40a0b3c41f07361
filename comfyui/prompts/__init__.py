# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""Pure analysis of prompts: their graph, their replaceable loaders, and the nodes that can run ahead."""
