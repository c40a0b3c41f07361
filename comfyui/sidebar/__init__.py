# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""The content of the sidebar tab. page.py serves it, and the scripts in web/ draw it."""
