# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""Overrides of ComfyUI's memory manager survive a pack that replaces its functions later."""

from unittest import mock

import case
import comfy.model_management as mm

from comfyui.split_model.recording import loading


class ReplacedLater(case.Connected):
    def test_the_replacement_runs_only_for_local_models(self):
        loading.install()
        loaded = []
        with mock.patch.object(mm, "load_models_gpu", lambda models: loaded.extend(models)):
            with loading.loading(self.cluster):
                mm.load_models_gpu(["of the cluster"])
            restored = mm.load_models_gpu
            loading.install()
            self.assertIs(mm.load_models_gpu, restored)
            mm.load_models_gpu(["local"])
        self.assertEqual(loaded, ["local"])
