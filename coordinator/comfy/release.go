// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package comfy

import (
	"github.com/distorch/distorch/coordinator/comfy/internal/version"
)

// release is that of the worker whose web page is shown: the first that answers.
func (s *Server) release() version.Release {
	return version.Parse(s.cfg.Backend.Stats().System.ComfyUIVersion)
}
