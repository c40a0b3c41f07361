# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""Loading, recording and sampling the models that the cluster computes."""
