# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""The connection to a coordinator: its line, its HTTP client, and the cluster's models and deployments."""
