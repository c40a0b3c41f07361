// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package daemon

import (
	"context"
	"encoding/json"
	"fmt"
	"slices"
	"strings"
	"time"

	"github.com/distorch/distorch/agent/device"
	"github.com/distorch/distorch/agent/diagnose"
	"github.com/distorch/distorch/cmd/internal/assemble"
	"github.com/distorch/distorch/cmd/internal/config"
	"github.com/distorch/distorch/cmd/internal/service"
	pb "github.com/distorch/distorch/proto/distorch/v1"
	"github.com/distorch/distorch/transport/identity"
)

// diagnosisTimeout covers the start of PyTorch from a cold disk.
const diagnosisTimeout = 2 * time.Minute

// checkServiceGPU returns an error if this machine has a GPU and the running service can use none. It
// asks the service's agent, because that has another account or environment than this process.
func checkServiceGPU(ctx context.Context, cfg *config.Config) error {
	if !expectsGPU(cfg, device.Discover(ctx, device.Options{})) {
		return nil
	}
	ctx, cancel := context.WithTimeout(ctx, diagnosisTimeout)
	defer cancel()
	diagnosis, err := diagnoseService(ctx, cfg.DataDir)
	if err != nil {
		return fmt.Errorf("the service is installed, but its GPUs could not be checked: %w; run `distorch doctor`", err)
	}
	return requireGPU(diagnosis)
}

func diagnoseService(ctx context.Context, dataDir string) (*pb.DiagnoseResponse, error) {
	dir, err := identity.OpenDir(dataDir)
	if err != nil {
		return nil, err
	}
	here, err := assemble.FindHere(dir)
	if err != nil {
		return nil, err
	}
	return here.Diagnose(ctx, dir)
}

// expectsGPU reports whether the machine has a discrete GPU that the settings do not turn off.
func expectsGPU(cfg *config.Config, inventory device.Inventory) bool {
	usable := 0
	if inventory.MayHideGPUs() && inventory.Unlisted != "" { // On Windows and in WSL, a broken driver hides its GPU.
		usable++
	}
	for _, g := range inventory.GPUs {
		if !g.Integrated {
			usable++
		}
	}
	for _, d := range cfg.Agent.Devices {
		if d.Off && d.Name != "cpu" && !d.Simulated() {
			usable--
		}
	}
	return usable > 0 && cfg.Agent.Engine != "native"
}

// requireGPU returns an error with the agent's findings unless its PyTorch can use a GPU.
func requireGPU(diagnosis *pb.DiagnoseResponse) error {
	var facts diagnose.Facts
	if err := json.Unmarshal(diagnosis.GetFacts(), &facts); err != nil {
		return fmt.Errorf("read the service's diagnosis: %w", err)
	}
	if facts.Torch != nil && slices.ContainsFunc(facts.Torch.Devices, func(d diagnose.TorchDevice) bool { return d.Kind != "cpu" && !d.Lacks }) {
		return nil
	}
	var reasons strings.Builder
	for _, f := range diagnosis.GetFindings() {
		if f.GetUnused() || f.GetCheck() == diagnose.CheckTorch {
			fmt.Fprintf(&reasons, "\n  %s", strings.TrimSpace(f.GetSubject()+" "+f.GetText()))
			if f.GetMend() != "" {
				fmt.Fprintf(&reasons, "\n    fix: %s", f.GetMend())
			}
		}
	}
	return fmt.Errorf("the service is installed, but it sees no GPU and would compute on the CPU:%s\nfix that or set agent.torch.python in %s, and install it again; to use only the CPU, set agent.engine to native there and run %s",
		reasons.String(), config.ServicePlaces().Settings, service.Restart)
}
