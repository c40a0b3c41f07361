# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""Builds the program in a clone of the repository, when the owner presses Set up distorch or Update distorch.

builder owns the state and the thread. toolchain provides Go, which download fetches and pins describes. go_command
runs the clone's internal/build, which renames the finished program into the clone's bin. Everything else goes into the
clone's .cache/build. progress, failures and offer are pure: they word the steps, the errors and the tab's screens.
"""
