# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""A file's architecture chooses its graph, also if the cluster lists the file between two requests of a loader."""

from unittest import mock

import case

from comfyui.errors import ClusterError
from comfyui.nodes import nodes
from comfyui.split_model.models import diffusion
from comfyui.split_model.recording import loading

NAME = "tiny.safetensors"


class LateFile(case.Connected):
    def refuse_name(self, code, architecture="flux"):
        """Refuses the model's name with an error code, while its header and its id are found."""
        self.file = loading.File(f"diffusion_models/{NAME}")
        self.file.header = {"id": self.server.model["id"], "name": NAME, "architecture": architecture, "tensors": []}
        find = self.cluster.find

        def find_only_by_id(choice):
            if choice == NAME:
                raise ClusterError(f'no model "{NAME}" here', code)
            return find(choice)

        self.patch(self.cluster, "find", side_effect=find_only_by_id)
        self.patch(loading, "path", return_value=self.file)
        self.load_recorded = self.patch(diffusion, "load_unknown")

    def patch(self, owner, name, **options):
        patcher = mock.patch.object(owner, name, **options)
        self.addCleanup(patcher.stop)
        return patcher.start()

    def test_known_family_keeps_its_hand_written_graph(self):
        self.refuse_name("not_found")
        model = self.load(NAME)
        self.load_recorded.assert_not_called()
        self.sample(model, steps=1)
        self.assertIn("studio-tiny", self.server.deployments)
        self.assertEqual(nodes.find(NAME)[1]["file"], NAME)

    def test_ambiguous_name_is_replaced_by_the_id(self):
        self.refuse_name("bad_request")
        self.assertEqual(nodes.find(NAME)[1]["file"], self.file.id)
        self.assertIn(self.file.id, nodes.revision(NAME))

    def test_unknown_family_is_recorded(self):
        self.refuse_name("not_found", architecture="")
        self.assertEqual(nodes.find(NAME), (None, None, self.file))
