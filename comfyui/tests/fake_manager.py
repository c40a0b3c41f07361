# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""A double of `distorch setup`. The folder that FAKE_MANAGER names has its script and its log.

replies.json maps an action to a reply, or to "crash", "hang" or "garbage".
"""

import json
import os
import pathlib
import shutil
import sys
import threading

folder = pathlib.Path(os.environ["FAKE_MANAGER"])
if "DISTORCH_WAIT_MINUTES" in os.environ:
    sys.exit("unknown variable")
if sys.argv[1:] == ["version"]:
    print("version   99.0.0")
    sys.exit()
if sys.argv[1:] == ["setup", "--install-copy"]:
    if (folder / "full").exists():
        sys.exit("no space left on device")
    (folder / "copy").mkdir(exist_ok=True)
    print(shutil.copy(sys.argv[0], folder / "copy"))
    sys.exit()

(folder / "visible").write_text(os.environ.get("CUDA_VISIBLE_DEVICES", "all"))
with open(folder / "log", "a", buffering=1) as log:
    log.write(sys.stdin.readline())
    for line in sys.stdin:
        action = json.loads(line)["action"]
        if action:
            log.write(line)
        replies = json.loads((folder / "replies.json").read_text())
        reply = replies.get(action, replies[""])
        if reply == "crash":
            sys.exit(f"cannot use distorch1.{'s3cret' * 9}")
        if reply == "hang":
            threading.Event().wait()
        print(json.dumps(reply), flush=True)
    log.write('"closed"\n')
