# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""What can go wrong between this pack and a cluster.

ComfyUI shows the type of an exception that a node raises, and one that a pack
defines by its file's path; `shown` turns ours into a RuntimeError where they
leave the pack.
"""

from __future__ import annotations

import functools

NEW_LINE = "`distorch token create --client NAME` on the coordinator prints a connection line"
SEE_TAB = "the distorch tab in ComfyUI's sidebar shows its state"


class ClusterError(Exception):
    """An answer of the cluster, or none; its text names the thing at fault and the way out."""

    # The farm reads these three from the exception's type. See for_comfyui.
    needs_local_model = False  # ComfyUI's own loader could run the workflow
    is_first_step = False  # the first forward failed, which places the deployment
    is_given_back = False  # the cluster did not answer a farm's worker, so the farm should queue the prompt again

    def __init__(self, message: str, code: str = "", details: dict | None = None):
        super().__init__(message)
        self.code, self.details = code, details or {}


class NeedsLocalModel(ClusterError):
    """A workflow that only a model inside ComfyUI can run."""

    needs_local_model = True

    def __init__(self, message: str):
        super().__init__(message, "unsupported")


class Unreachable(ClusterError):
    """No coordinator of the connection line answers."""


class OtherVersion(ClusterError):
    """The coordinator is older than this node pack."""


class Cancelled(ClusterError):
    """The caller has given the call up."""


# Type names by (needs_local_model, is_first_step). Coordinators decide by them, so they must not change.
TYPE_NAMES = {
    (True, False): "DistorchNeedsLocalModel",
    (False, True): "DistorchFirstStepFailed",
    (True, True): "DistorchNotPlaced",
}
GIVEN_BACK = "DistorchClusterUnreachable"
NOT_CONNECTED = "DistorchNotConnected"
ORIGINAL = "cluster_error"  # the attribute in which the result of for_comfyui keeps the code and the details


def for_comfyui(e: ClusterError, base: type = RuntimeError) -> Exception:
    """Returns an error as an instance of base. Its type names the cause, because ComfyUI reports only type and text."""
    name = GIVEN_BACK if e.is_given_back else TYPE_NAMES.get((e.needs_local_model, e.is_first_step))
    if e.code in ("unauthenticated", "no_connection"):
        name = NOT_CONNECTED
    # With any other module, ComfyUI would put the pack's path before the name.
    result = (type(name, (base,), {"__module__": "builtins"}) if name else base)(str(e))
    # The original's traceback would keep the callers' variables alive, such as a MODEL.
    setattr(result, ORIGINAL, ClusterError(str(e), e.code, e.details))
    return result


def shown(f):
    """f with a ClusterError as RuntimeError, without a chain of causes."""

    @functools.wraps(f)
    def wrapped(*args, **kwargs):
        try:
            return f(*args, **kwargs)
        except ClusterError as e:
            raise for_comfyui(e) from None

    return wrapped
