# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""Tests of a forward that is divided by tokens. Its members are threads."""
