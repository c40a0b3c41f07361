# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""Double of ComfyUI's module: the folders that the pack asks for."""

import functools
import os

base_path = os.path.dirname(os.path.abspath(__file__))
models_dir = os.path.join(base_path, "models")
folder_names_and_paths = {}  # main.py fills this and the next
directories = {}

set_input_directory = functools.partial(directories.__setitem__, "input")
set_output_directory = functools.partial(directories.__setitem__, "output")
set_temp_directory = functools.partial(directories.__setitem__, "temp")
set_user_directory = functools.partial(directories.__setitem__, "user")


def get_user_directory():
    return directories.get("user") or os.environ["DISTORCH_TEST_USER"]


def get_input_directory():
    return directories.get("input") or os.path.join(get_user_directory(), "input")


def get_output_directory():
    return directories.get("output") or os.path.join(get_user_directory(), "output")


def get_temp_directory():
    return directories.get("temp") or os.path.join(get_user_directory(), "temp")


def get_folder_paths(folder_name):
    return list(folder_names_and_paths.get(folder_name, [()])[0])


def get_save_image_path(filename_prefix, output_dir, width=0, height=0):
    subfolder, name = os.path.split(filename_prefix)
    path = os.path.join(output_dir, subfolder)
    os.makedirs(path, exist_ok=True)
    return path, name, 1 + len([f for f in os.listdir(path) if f.startswith(name + "_")]), subfolder, filename_prefix


def get_filename_list(folder_name):
    return sorted(name for folder in filter(os.path.isdir, get_folder_paths(folder_name)) for name in os.listdir(folder))


def get_full_path(folder_name, filename):
    return next(filter(os.path.isfile, (os.path.join(folder, filename) for folder in get_folder_paths(folder_name))), None)


def get_full_path_or_raise(folder_name, filename):
    if path := get_full_path(folder_name, filename):
        return path
    raise FileNotFoundError(f"{folder_name}/{filename}")
