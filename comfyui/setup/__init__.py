# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""Sets up a PC from the sidebar tab."""
