// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package pytorch

import (
	"context"
	"fmt"
	"os"
	"os/exec"
	"path/filepath"

	"github.com/distorch/distorch/bench/internal/harness"
)

const standInScript = "agent/engine/torch/torchtest/pc.py"

// CreateStandIn creates a Linux PC with the given GPUs and settings in dir. It returns the environment of its agent.
func CreateStandIn(ctx context.Context, o *harness.Options, dir string, profile ...string) ([]string, error) {
	python, err := filepath.Abs(o.Python)
	if err != nil {
		return nil, err
	}
	out, err := exec.CommandContext(ctx, python, append([]string{"-I", standInScript, "create", dir, "linux"}, profile...)...).CombinedOutput()
	if err != nil {
		return nil, fmt.Errorf("create the GPU stand-in: %w\n%s", err, out)
	}
	bin := filepath.Join(dir, "bin")
	return []string{
		"PATH=" + bin + string(os.PathListSeparator) + os.Getenv("PATH"),
		"DISTORCH_AGENT_TORCH_PYTHON=" + filepath.Join(bin, "python"), "DISTORCH_AGENT_TORCH_EXCLUDE_KERNELS=all",
	}, nil
}
