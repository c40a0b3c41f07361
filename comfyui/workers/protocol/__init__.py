# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""The messages between ComfyUI and a child: their types, their framing and their payloads."""
