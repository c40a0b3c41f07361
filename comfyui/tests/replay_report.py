# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""Replays the event log of a user's report in a fresh scheduler. It needs neither ComfyUI nor PyTorch.

    python comfyui/tests/replay_report.py distorch-report.json

It prints each event with the scheduler's actions, and raises the scheduler's first error. Check out the release that
has saved the report, or a later commit to see whether that fixes the error.
"""

import argparse
import dataclasses
import importlib
import json
import pathlib
import sys
import textwrap

MAX_CHARACTERS = 100  # Of one field.


def describe(value):
    """Returns an event or an action on one line. A job or a prompt appears as its id."""
    fields = ((field.name, getattr(value, field.name)) for field in dataclasses.fields(value))
    texts = (f"{name}={textwrap.shorten(repr(getattr(part, 'id', part)), MAX_CHARACTERS)}" for name, part in fields)
    return f"{type(value).__name__}({', '.join(texts)})"


def print_steps(steps, keeps_going):
    """Returns whether all steps have the logged classes of actions."""
    is_faithful = True
    for step in steps:
        print(f"{step.now:12.3f}  {describe(step.event)}")
        if step.error is not None:
            if not keeps_going:
                raise step.error
            print(f"{'':14}  raises {step.error!r}")
        for action in step.actions:
            print(f"{'':14}  -> {describe(action)}")
        if step.has_diverged:
            print(f"{'':14}  DIVERGED: the user's scheduler had {'an error' if step.logged is None else step.logged}")
            is_faithful = False
    return is_faithful


def main():
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("report", type=pathlib.Path)
    parser.add_argument("--keep-going", action="store_true", help="recover from an error, as the pack does")
    arguments = parser.parse_args()
    try:
        segments = json.loads(arguments.report.read_text(encoding="utf-8"))["event_log"]
    except (OSError, ValueError, LookupError, TypeError) as error:
        parser.error(f'{arguments.report} has no event log ({error!r}): pass a file of "Save a report"')
    replay = importlib.import_module("simulation.__main__").import_simulation("replay").replay
    results = []
    for number, segment in enumerate(segments, 1):
        print(f"segment {number} of {len(segments)}")
        results.append(print_steps(replay(segment), arguments.keep_going))
    return 0 if all(results) else 1


if __name__ == "__main__":
    sys.exit(main())
