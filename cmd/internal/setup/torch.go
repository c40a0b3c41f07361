// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package setup

import (
	"context"
	"slices"
	"strings"
	"time"

	"github.com/distorch/distorch/agent/device"
	"github.com/distorch/distorch/agent/diagnose"
	"github.com/distorch/distorch/cmd/internal/assemble"
	"github.com/distorch/distorch/cmd/internal/setup/flow"
	"github.com/distorch/distorch/cmd/internal/setup/pytorch"
	"github.com/distorch/distorch/cmd/internal/setup/screen"
	"github.com/distorch/distorch/internal/base/backoff"
	"github.com/distorch/distorch/internal/base/comfyinstall"
	pb "github.com/distorch/distorch/proto/distorch/v1"
	"github.com/distorch/distorch/transport/identity"
)

func (s *localSystem) planTorch(ctx context.Context) (_ []string, err error) {
	installed := pytorch.Inspect()
	if s.Config.Agent.Engine == "native" || s.isConfigured("agent.torch.python") || installed.IsOurs && installed.IsComplete {
		return nil, nil
	}
	inventory := device.Discover(ctx, device.Options{})
	if !installed.IsOurs && s.hasUsableTorch(ctx, inventory) {
		return nil, nil
	}
	nodes, err := awaitFirstNode(ctx, func() (*pb.ListNodesResponse, error) {
		list, _, err := s.listNodes(ctx, flow.Second)
		return list, err
	})
	if s.torchPlan, err = s.choosePlan(inventory, nodes, err); err != nil {
		return nil, err
	}
	return s.torchPlan.Items(), nil
}

// choosePlan prefers the versions of the listed nodes. listErr is the error of that listing.
func (o Options) choosePlan(inventory device.Inventory, nodes *pb.ListNodesResponse, listErr error) (pytorch.Plan, error) {
	if listErr != nil {
		o.Log.Warn("cannot read the other machines' version of PyTorch; choosing the newest", "error", listErr)
	}
	return pytorch.NewPlan(inventory, pytorch.Versions{Torch: findTorchVersion(nodes), Kitchen: findKitchenVersion(nodes)})
}

// firstNodeTimeout covers the first start of the inviting PC's agent, which begins with the invitation.
const firstNodeTimeout = 90 * time.Second

// awaitFirstNode polls until a node has registered, an error occurs, or firstNodeTimeout has passed.
func awaitFirstNode(ctx context.Context, list func() (*pb.ListNodesResponse, error)) (*pb.ListNodesResponse, error) {
	ctx, cancel := context.WithTimeout(ctx, firstNodeTimeout)
	defer cancel()
	for {
		if nodes, err := list(); err != nil || len(nodes.GetNodes()) > 0 || !backoff.Sleep(ctx, pollInterval) {
			return nodes, err
		}
	}
}

func (s *localSystem) installTorch(ctx context.Context, report func(screen.Progress)) error {
	if err := s.claimNewEnvironment(); err != nil {
		return err
	}
	return s.torchPlan.Install(ctx, report)
}

// examineTorch describes the PyTorch that the agent would find.
func (s *localSystem) examineTorch(ctx context.Context) diagnose.Torch {
	cfg := *s.Config
	if found := comfyinstall.CurrentUser().Installations(); len(found) > 0 && cfg.Agent.Torch.ComfyUI == "" && len(cfg.Models.Dirs) == 0 {
		cfg.Agent.Torch.ComfyUI = found[0].Dir
	}
	return assemble.Examination(&cfg, identity.Dir{}, "").Torch(ctx)
}

// hasUsableTorch reports whether the agent would find a PyTorch. On a PC with a discrete GPU, it must support a GPU.
func (s *localSystem) hasUsableTorch(ctx context.Context, inventory device.Inventory) bool {
	torch := s.examineTorch(ctx)
	hasGPU := inventory.MayHideGPUs() || slices.ContainsFunc(inventory.GPUs, func(g device.GPU) bool { return !g.Integrated })
	supportsGPU := slices.ContainsFunc(torch.Devices, func(d diagnose.TorchDevice) bool { return d.Kind != "cpu" && !d.Lacks })
	return torch.Version != "" && (supportsGPU || !hasGPU)
}

// findTorchVersion returns the PyTorch version in a node's numerics class, or "". nodes may be nil.
func findTorchVersion(nodes *pb.ListNodesResponse) string {
	for _, n := range nodes.GetNodes() {
		for _, d := range n.GetRecord().GetDevices() {
			for _, class := range d.NumericsClasses {
				if rest, ok := strings.CutPrefix(class, "torch/"); ok {
					version, _, _ := strings.Cut(rest, "/")
					return version
				}
			}
		}
	}
	return ""
}

// findKitchenVersion returns the comfy-kitchen version in a node's kernel trials, or "". nodes may be nil.
func findKitchenVersion(nodes *pb.ListNodesResponse) string {
	for _, n := range nodes.GetNodes() {
		for _, d := range n.GetRecord().GetDevices() {
			for _, trial := range d.Kernels {
				if rest, ok := strings.CutPrefix(trial.Library, "comfy-kitchen-"); ok {
					version, _, _ := strings.Cut(rest, "-")
					return version
				}
			}
		}
	}
	return ""
}
