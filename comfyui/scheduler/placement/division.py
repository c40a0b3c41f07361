# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""Divides a step between ComfyUI and its partners. It is a pure function of their shares."""

from __future__ import annotations

from typing import NamedTuple

MAX_PARTNERS = 3
MIN_TOKENS = 1024  # A forward with fewer tokens is not divided by tokens.


class Partner(NamedTuple):
    """Another GPU whose child or guest computes a part of each of ComfyUI's steps."""

    gpu: str
    key: str  # Its GPU.key.
    percent: int  # Its part of the speed of all the team's GPUs, from 1 to 99.
    is_equal: bool  # It has ComfyUI's model of GPU and runtime, so ComfyUI can compute its rows with the same result.


class Team(NamedTuple):
    """The partners of a sampling. Rows have one partner. Tokens have up to MAX_PARTNERS, all in ComfyUI's PC."""

    partners: tuple[Partner, ...]
    divides_tokens: bool = False

    def list_shares(self) -> tuple[int, ...]:
        """Returns the percent of ComfyUI, and then that of each partner."""
        others = [partner.percent for partner in self.partners]
        return (100 - sum(others), *others)


class Division(NamedTuple):
    other_parts: int  # The partner computes so many of the last parts.
    speedup: float


def divide(parts: int, percent: int) -> Division:
    """Returns the fastest division of equal parts in which both GPUs get at least one. One part has no speedup."""
    slowdown = (100 - percent) / percent
    divisions = (Division(count, parts / max(parts - count, count * slowdown)) for count in range(1, parts))
    return max(divisions, key=lambda division: division.speedup, default=Division(0, 1.0))
