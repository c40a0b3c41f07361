# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""Double of ComfyUI's module: the folders that the pack asks for."""

import os


def get_user_directory():
    return os.environ["DISTORCH_TEST_USER"]


def get_output_directory():
    return os.path.join(get_user_directory(), "output")


def get_save_image_path(filename_prefix, output_dir, width=0, height=0):
    subfolder, name = os.path.split(filename_prefix)
    path = os.path.join(output_dir, subfolder)
    os.makedirs(path, exist_ok=True)
    return path, name, 1 + len([f for f in os.listdir(path) if f.startswith(name + "_")]), subfolder, filename_prefix


def get_filename_list(folder_name):
    return []


def get_full_path(folder_name, filename):
    return None


def get_full_path_or_raise(folder_name, filename):
    raise FileNotFoundError(f"{folder_name}/{filename}")
