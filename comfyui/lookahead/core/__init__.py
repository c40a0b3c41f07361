# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""The decisions of sampling ahead, as a state machine without I/O, threads or a clock.

scheduler.Scheduler.step takes the time and one of events.py, and returns some of actions.py. Most events only record a
fact and ask for a Tick, at which planning.py starts and cancels work. So ComfyUI's threads never wait for a schedule.

Other packages may read the objects of this one, but only the core changes them. All times are in seconds.
"""
