// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package daemon

import (
	"context"
	"encoding/json"
	"fmt"
	"os/exec"
	"slices"

	"github.com/distorch/distorch/agent/engine/torch"
	"github.com/distorch/distorch/cmd/internal/assemble"
	"github.com/distorch/distorch/cmd/internal/config"
	"github.com/distorch/distorch/cmd/internal/service"
)

// pythonPaths prints a Python's program, its environment, and the installation behind that environment.
const pythonPaths = "import json, sys; print(json.dumps([sys.executable, sys.prefix, sys.base_prefix]))"

// addServiceAccess adds the models and the Python that this user's agent would use to a service that runs
// under another account. A Python that the account would not find is recorded in cfg.
func addServiceAccess(ctx context.Context, s *service.Spec, cfg *config.Config) error {
	folders := assemble.Folders(cfg)
	s.Models = folders.Paths()
	s.Reads = []string{cfg.Models.ComfyUI}
	s.Files = append(slices.Clone(cfg.Models.PathFiles), cfg.Models.List)
	if cfg.Models.Fetched != "" {
		s.Writes = []string{cfg.Models.Fetched}
	}
	if cfg.Agent.Engine == "native" {
		return nil
	}
	search := assemble.TorchSearch(cfg)
	e, info, err := torch.First(ctx, search, torch.Config{})
	if err != nil {
		return ctx.Err() // a machine without a GPU needs no Python, and checkServiceGPU reports the others
	}
	_ = e.Close() // it has computed nothing
	var paths [3]string
	out, err := exec.CommandContext(ctx, info.Python, "-I", "-c", pythonPaths).Output()
	if err == nil {
		err = json.Unmarshal(out, &paths)
	}
	if err != nil {
		return fmt.Errorf("ask %s for its folders: %w; set agent.torch.python to another Python", info.Python, err)
	}
	s.Reads = append(s.Reads, paths[1], paths[2])
	if search.Python != "" || slices.ContainsFunc(torch.Find(search), func(c torch.Candidate) bool { return c.Python == info.Python && c.Personal }) {
		cfg.SetFoundPython(paths[0]) // py and PATH mean other programs for another account
	}
	return nil
}
