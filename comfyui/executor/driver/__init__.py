# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""Connects the core to the world: it reads the queue and the cluster, runs children, and carries out actions.

dispatcher.py has the only lock around the core, and lists the threads.
"""
