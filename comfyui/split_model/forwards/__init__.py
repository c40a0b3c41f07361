# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""Sends forwards to the cluster. A forward is one call of a model, with a hand-written or a recorded graph."""
