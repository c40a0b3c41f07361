# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""Makes the functions of a test look like those of another node pack."""


def foreign(function):
    """Gives a function a source file outside ComfyUI and this pack."""
    function.__code__ = function.__code__.replace(co_filename="/custom_nodes/other/nodes.py")
    return function


def halved(function):
    """Returns another pack's function that halves the result of a function or method."""
    return foreign(lambda *args, **kwargs: function(*args, **kwargs) * 0.5)


def replace_class(module, name="forward", change=halved):
    """Gives a module a subclass in which a method is changed."""
    module.__class__ = type("Replaced", (type(module),), {name: change(getattr(type(module), name))})
