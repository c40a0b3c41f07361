# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""Double: the prompt of the calling task."""

import contextvars

current_prompt_id = contextvars.ContextVar("current_prompt_id", default=None)
