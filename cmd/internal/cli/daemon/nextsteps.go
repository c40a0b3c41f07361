// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package daemon

import (
	"cmp"
	"context"
	"fmt"
	"net"
	"path"
	"runtime"
	"strings"

	"github.com/distorch/distorch/agent/diagnose"
	"github.com/distorch/distorch/cmd/internal/cli/cmdutil"
	"github.com/distorch/distorch/cmd/internal/cli/deployspec"
	"github.com/distorch/distorch/cmd/internal/client"
	"github.com/distorch/distorch/cmd/internal/config"
	"github.com/distorch/distorch/model/lora"
	pb "github.com/distorch/distorch/proto/distorch/v1"
	"github.com/distorch/distorch/transport/address"
)

// clusterSummary holds the facts from which the next commands are suggested.
type clusterSummary struct {
	command     string // "distorch", with --data-dir if needed
	coordinator string // address
	nodes       []string
	models      []string // that can be deployed
	deployments []string
	folders     bool   // model folders are configured
	comfyUI     string // ComfyUI's folder, quoted for the shell; empty: none was named
	ip          string // this machine's address; empty if unknown
}

// summarise queries the coordinator that has just started.
func summarise(ctx context.Context, cfg *config.Config, address string) (*clusterSummary, error) {
	conn, err := client.Connect(ctx, client.Config{DataDir: cfg.DataDir, Address: address, Timeout: cfg.Client.Timeout})
	if err != nil {
		return nil, err
	}
	o := &cmdutil.Client{Conn: conn, Timeout: cfg.Client.Timeout}
	s := &clusterSummary{command: "distorch", coordinator: address, folders: len(cfg.Models.Dirs) > 0 || cfg.Models.ComfyUI != "", ip: ownIP()}
	if cfg.Origin("data_dir").Source != "default" {
		s.command += " --data-dir " + diagnose.Quote(runtime.GOOS, cfg.DataDir)
	}
	if cfg.Models.ComfyUI != "" {
		s.comfyUI = diagnose.Quote(runtime.GOOS, cfg.Models.ComfyUI)
	}
	err = s.query(ctx, o)
	return s, cmp.Or(err, conn.Close())
}

func (s *clusterSummary) query(ctx context.Context, o *cmdutil.Client) error {
	nodes, err := cmdutil.Call(ctx, o, "list nodes", o.Control.ListNodes, &pb.ListNodesRequest{})
	if err != nil {
		return err
	}
	for _, n := range nodes.Nodes {
		s.nodes = append(s.nodes, n.GetRecord().GetName())
	}
	models, err := cmdutil.Call(ctx, o, "list models", o.Control.ListModels, &pb.ListModelsRequest{})
	if err != nil {
		return err
	}
	for _, m := range models.Models {
		if m.GetRecord().GetArchitecture() != lora.Architecture && m.Problem == "" && len(m.Holders) > 0 {
			name := m.GetRecord().GetName()
			s.models = append(s.models, strings.TrimSuffix(name, path.Ext(name)))
		}
	}
	all, err := cmdutil.Call(ctx, o, "", o.Control.Status, &pb.StatusRequest{})
	if err != nil {
		return err
	}
	for _, d := range all.Deployments {
		s.deployments = append(s.deployments, d.GetSpec().GetName())
	}
	return nil
}

// nextSteps returns the text that lists the cluster's contents and the commands to type next.
func (s *clusterSummary) nextSteps() string {
	var b strings.Builder
	say := func(text string) { b.WriteString(text + "\n") }
	command := func(args, what string) {
		say(strings.TrimRight(fmt.Sprintf("  %-44s %s", s.command+" "+args, what), " "))
	}
	say("")
	switch {
	case len(s.deployments) > 0:
		say("Deployed: " + cmdutil.JoinFew(s.deployments) + ". In another terminal:")
		command("status", "list the deployments")
	case len(s.models) > 0:
		say("Models: " + cmdutil.JoinFew(s.models) + ". In another terminal:")
		command("nodes", "list the machines")
		command(fmt.Sprintf("deploy %s --model %s --wait", deployspec.DeploymentName(s.models[0]), diagnose.Quote(runtime.GOOS, s.models[0])), "")
	case s.folders && len(s.nodes) > 0:
		say("No model yet: put .safetensors or .gguf files into your model folder.")
	case len(s.nodes) > 0:
		say("No model yet: restart this command with the folder of your models:")
		say("  --models DIR, or --comfyui DIR")
	}
	say("To use ComfyUI, install the node pack, restart ComfyUI and paste in a token:")
	say("  distorch comfy install " + cmp.Or(s.comfyUI, cmdutil.ComfyUIExample))
	command("token create --client comfyui", "")
	if host, _, err := net.SplitHostPort(s.coordinator); err == nil && address.Local(host) {
		say("Other machines cannot connect yet. To allow that, restart this command with:")
		say("  --address " + cmp.Or(s.ip, "IP"))
	} else {
		say("To add a machine, create a token here, copy the file and start an agent there:")
		command("token create --out token.txt", "")
		say("  " + cmdutil.AgentJoinCommand("token.txt"))
		say("  " + cmdutil.ComfyUIHint)
	}
	say("Press Ctrl-C to stop. To start distorch at boot, run\n`distorch service install up` with the same flags.")
	return b.String()
}

// ownIP returns one of this machine's IP addresses, or "" if it has none.
func ownIP() string {
	m, err := address.This()
	if numbers := m.Numbers(); err == nil && len(numbers) > 0 {
		return numbers[0].String()
	}
	return ""
}
