# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""The tab, the checks, the reports and the texts that users read."""
