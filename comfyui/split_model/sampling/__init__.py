# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""Computes one sampling step: chooses the hand-written or recorded form, and overlaps the step's conditions."""
