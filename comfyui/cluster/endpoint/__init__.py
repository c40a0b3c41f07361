# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""The client side of the coordinator's HTTP endpoint: deployment settings, file transfers and outages."""
