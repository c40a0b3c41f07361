# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""Prints the forwards that distorch has counted in each prompt, which is otherwise only a debug message."""

import logging
import sys

handler = logging.StreamHandler(sys.stderr)
handler.addFilter(lambda record: "forwards per step" in record.getMessage())
logging.getLogger("distorch").addHandler(handler)
logging.getLogger("distorch").setLevel(logging.DEBUG)

NODE_CLASS_MAPPINGS = {}
