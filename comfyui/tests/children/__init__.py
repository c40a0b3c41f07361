# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""The processes that compute jobs, and their confinement."""
