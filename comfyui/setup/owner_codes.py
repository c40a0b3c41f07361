# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""Exchanges a single-use code from ComfyUI's terminal for a session, whose token proves that the owner is asking."""

from __future__ import annotations

import collections
import hashlib
import math
import re
import secrets
import threading
import time
from collections.abc import Callable

ALPHABET = "23456789ABCDEFGHJKMNPQRSTVWXYZ"  # It has no characters that look alike.
CODE_LENGTH = 8
CODE_MINUTES = 10
MAX_ATTEMPTS = 5  # wrong attempts for one code
LOCK_SECONDS = 60  # between the last wrong attempt and the next code
PRINT_SECONDS = 10  # between two prints, so that a visitor cannot flood the terminal
SESSION_SECONDS = 3600
MAX_SESSIONS = 16
ASK_AGAIN = 'Press "Show a code".'


class CodeError(Exception):
    """Its text is for the page, and never contains a code."""


class OwnerCodes:
    """At most one code is valid at a time. Nothing outlasts the process. Any thread may call the methods."""

    def __init__(self, show: Callable[[str], None], clock: Callable[[], float] = time.time) -> None:
        """show prints a text, or raises CodeError. The default clock also advances while the PC sleeps."""
        self._show = show
        self._clock = clock
        self._lock = threading.Lock()
        self._code = ""
        self._expires_at = 0.0
        self._attempts_left = 0
        self._locked_until = 0.0
        self._next_print_at = 0.0
        self._used_codes: collections.deque[str] = collections.deque(maxlen=MAX_SESSIONS)
        self._sessions: collections.deque[tuple[bytes, float]] = collections.deque(maxlen=MAX_SESSIONS)

    def show_code(self) -> None:
        """Prints the valid code, or a new one. A visitor's request therefore never replaces the owner's code."""
        with self._lock:
            now = self._clock()
            self._refuse_if_locked(now)
            if not self._code or now >= self._expires_at:
                self._code = "".join(secrets.choice(ALPHABET) for _ in range(CODE_LENGTH))
                self._expires_at = now + CODE_MINUTES * 60
                self._attempts_left = MAX_ATTEMPTS
            elif now < self._next_print_at:
                return
            self._next_print_at = now + PRINT_SECONDS
            text = _format_notice(self._code, math.ceil((self._expires_at - now) / 60))
        try:
            self._show(text)  # A terminal can block, so the lock is not held.
        except CodeError:
            with self._lock:
                self._code = ""
            raise

    def redeem(self, typed: str) -> str:
        """Returns the token of a new session, or raises CodeError."""
        code = re.sub(r"[\s-]", "", typed).upper()
        with self._lock:
            now = self._clock()
            self._refuse_if_locked(now)
            if code in self._used_codes:
                raise CodeError(f"That code has been used, and a code works only once. {ASK_AGAIN}")
            if not self._code:
                raise CodeError(f"No code is valid now. {ASK_AGAIN}")
            if now >= self._expires_at:
                raise CodeError(f"The code has expired, because it lasts {CODE_MINUTES} minutes. {ASK_AGAIN}")
            if not secrets.compare_digest(_hash(code), _hash(self._code)):
                self._count_wrong_attempt(now)
                raise CodeError(f"That code is wrong. Attempts left: {self._attempts_left}.")
            self._used_codes.append(code)
            self._code = ""
            token = secrets.token_urlsafe(32)
            self._sessions.append((_hash(token), now + SESSION_SECONDS))
            return token

    def has_session(self, token: str) -> bool:
        digest = _hash(token)
        with self._lock:
            return any(digest == known and self._clock() < ends_at for known, ends_at in self._sessions)

    def _count_wrong_attempt(self, now: float) -> None:
        """Raises CodeError after the last attempt. It requires the lock."""
        self._attempts_left -= 1
        if self._attempts_left == 0:
            self._code = ""
            self._locked_until = now + LOCK_SECONDS
            self._refuse_if_locked(now)

    def _refuse_if_locked(self, now: float) -> None:
        if now < self._locked_until:
            seconds = math.ceil(self._locked_until - now)
            raise CodeError(f"{MAX_ATTEMPTS} wrong attempts have cancelled the code. Wait {seconds} s. {ASK_AGAIN}")


def _hash(text: str) -> bytes:
    return hashlib.sha256(text.encode(errors="replace")).digest()


def _format_notice(code: str, minutes: int) -> str:
    return (
        f"\ndistorch: the code for setting up this PC is {code[:4]}-{code[4:]}\n"
        f"Type it into ComfyUI's distorch tab within {minutes} min. It works once.\n"
        "If you did not ask for it, someone else can reach this ComfyUI. Do not pass the code on.\n\n"
    )
