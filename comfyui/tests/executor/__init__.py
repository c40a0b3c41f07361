# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""The plans of prompts, and ComfyUI's use of a job's results."""
