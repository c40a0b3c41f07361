# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""Prints an official template as a prompt of ComfyUI's API, with the inputs that each Run changes.

    convert.py TEMPLATES_DIR NAME OBJECT_INFO_FILE
"""

import json
import pathlib
import sys

sys.path.append(str(pathlib.Path(__file__).resolve().parents[2]))
import saved_workflows  # noqa: E402


def main():
    folder, name, object_info = sys.argv[1:]
    template = pathlib.Path(folder, "comfyui_workflow_templates_json", "templates", f"{name}.json")
    workflow = json.loads(template.read_bytes())
    converted = saved_workflows.to_prompt(workflow, json.loads(pathlib.Path(object_info).read_bytes()))
    print(json.dumps({"prompt": converted.prompt, "seedInputs": converted.seed_inputs}))


if __name__ == "__main__":
    main()
