# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""Double: the flags that the pack reads or sets."""

import argparse

from . import options

SWITCHES = (
    "cache-classic",
    "cache-none",
    "cpu",
    "disable-all-custom-nodes",
    "enable-assets",
    "enable-manager",
    "force-fp32",
    "fp8_e4m3fn-text-enc",
    "fp8_e4m3fn-unet",
    "fp8_e5m2-text-enc",
    "fp8_e5m2-unet",
    "offline",
)
TEXTS = (
    "database-url",
    "front-end-root",
    "input-directory",
    "output-directory",
    "temp-directory",
    "tls-certfile",
    "tls-keyfile",
    "user-directory",
)

parser = argparse.ArgumentParser()
for name in SWITCHES:
    parser.add_argument(f"--{name}", action="store_true")
for name in TEXTS:
    parser.add_argument(f"--{name}")
parser.add_argument("--fast", nargs="*", default=[])
parser.add_argument("--verbose", action="append", nargs="*", default=[])
parser.add_argument("--listen", default="127.0.0.1")
parser.add_argument("--preview-method", default="auto")
parser.add_argument("--max-concurrent-workflows", type=int, default=1)
parser.add_argument("--port", type=int, default=0)
parser.add_argument("--reserve-vram", type=float)
parser.add_argument("--whitelist-custom-nodes", nargs="+", default=[])

args = parser.parse_args(None if options.args_parsing else [])
