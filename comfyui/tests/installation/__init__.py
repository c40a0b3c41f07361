# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""Installing the pack, and setting up a PC."""
