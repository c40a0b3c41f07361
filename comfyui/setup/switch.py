# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""Turns Use my other GPUs on after a pairing, gives a new setup the route Automatic, and undoes both."""

from __future__ import annotations

from ..comfy_internals.host import user_settings

USE_OTHER_PCS = "distorch.useOtherPCs"
ROUTE = "distorch.route"
# web/other_pcs.js stores the same values if the user turns the switch on for the first time.
NEW_SETUP_VALUES = {ROUTE: "automatic", "distorch.shareSingleImages": True, "distorch.divideVideos": True}
SWITCHED_ON = '"Use my other GPUs" is now on.'
ROUTE_IS_AUTOMATIC = 'The route is "Automatic": each prompt runs on the GPUs that finish it first.'


def turn_on(is_first_pairing: bool) -> bool:
    """Returns False, and changes nothing, if the settings are unreadable. Raises OSError.

    An existing setup keeps its behaviour, also when it gets another PC. A value that the user has stored always stays.
    """
    if (stored := user_settings.read()) is None:
        return False
    was_on = stored.get(USE_OTHER_PCS)
    is_new_setup = was_on is None or (is_first_pairing and not was_on)
    defaults = NEW_SETUP_VALUES if is_new_setup else {}
    missing = {name: value for name, value in defaults.items() if stored.get(name) is None}
    return user_settings.write_all({**missing, USE_OTHER_PCS: True})


def forget_settings() -> None:
    """Deletes the pack's settings, so that a new setup begins with the defaults. Raises OSError.

    The connection line stays, because the user has entered it for another cluster.
    """
    user_settings.delete(lambda name: name.startswith("distorch.") and name != "distorch.connection")


def describe() -> str:
    """Returns the notice after a pairing, or "" if the user has turned the switch off since."""
    stored = user_settings.read() or {}
    if stored.get(USE_OTHER_PCS) is not True:
        return ""
    is_automatic = stored.get(ROUTE) == NEW_SETUP_VALUES[ROUTE]
    return f"{SWITCHED_ON} {ROUTE_IS_AUTOMATIC}" if is_automatic else SWITCHED_ON
