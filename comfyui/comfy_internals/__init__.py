# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""The pack's access to ComfyUI: boundary lists and checks the names that it uses, and host adapts them."""
