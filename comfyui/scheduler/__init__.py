# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""The decisions of sampling ahead, as a state machine without I/O, threads or a clock.

scheduler.Scheduler.step takes the time and one of events.py, and returns some of actions.py. Most events only record a
fact and ask for a Tick, at which the core starts and cancels work. So ComfyUI's threads never wait for a schedule.

    placement  where each prompt runs
    timing     how long a prompt takes on each GPU
    retries    when work has stalled, and when it is tried again
    workers    the children of each GPU, and their jobs
    view       describes the state for the user

reasons.py has the words for the typed reasons of its decisions.
Other packages may read the objects of this one, but only the core changes them. All times are in seconds.
"""
