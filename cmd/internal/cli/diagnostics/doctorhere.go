// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package diagnostics

import (
	"context"
	"encoding/json"
	"fmt"
	"os"
	"time"

	"github.com/spf13/cobra"

	"github.com/distorch/distorch/agent/diagnose"
	"github.com/distorch/distorch/agent/examine"
	"github.com/distorch/distorch/cmd/internal/assemble"
	"github.com/distorch/distorch/cmd/internal/cli/cmdutil"
	"github.com/distorch/distorch/internal/nodename"
	"github.com/distorch/distorch/transport/identity"
)

// diagnoseHere looks at this machine, through its agent if one runs. Folders that are
// named are looked at from here: the agent has its own.
func diagnoseHere(env *cmdutil.Env, cmd *cobra.Command) (*doctorView, error) {
	cfg, _, err := env.LoadConfig(cmd)
	if err != nil {
		return nil, err
	}
	if _, err := os.Stat(cfg.DataDir); err != nil { // a doctor makes no folder
		look := assemble.Examination(cfg, identity.Dir{}, env.Version)
		look.Certificate = ""
		look.Running = listening(cmd.Context(), cfg.Agent.Listen)
		return newDoctorView(examine.Examine(cmd.Context(), look))
	}
	dir, err := identity.OpenDir(cfg.DataDir)
	if err != nil {
		return nil, err
	}
	here, err := assemble.FindHere(dir)
	if err == nil && !cmd.Flags().Changed("models") && !cmd.Flags().Changed("comfyui") {
		if v := askHere(cmd.Context(), here, dir); v != nil {
			return v, nil
		}
	}
	look := assemble.Examination(cfg, dir, env.Version)
	creds, err := dir.Load(identity.SlotNode)
	if err == nil {
		look.Node, look.NodeID = creds.Self().Name, creds.Self().ID
	}
	look.Running = listening(cmd.Context(), cfg.Agent.Listen)
	v, err2 := newDoctorView(examine.Examine(cmd.Context(), look))
	if err != nil || err2 != nil || look.Running {
		return v, err2
	}
	_, noCA := dir.CA()
	v.Nodes[0].Findings = append(v.Nodes[0].Findings, diagnose.Asleep(noCA == nil, coordinators(cmd.Context(), creds, dir)))
	v.judge()
	return v, nil
}

// askHere is what the agent of this machine says; nil if it does not answer, or is of
// a version that answers coordinators alone.
func askHere(ctx context.Context, here assemble.Here, dir identity.Dir) *doctorView {
	ctx, cancel := context.WithTimeout(ctx, doctorTime)
	defer cancel()
	res, err := here.Diagnose(ctx, dir)
	if err != nil {
		return nil
	}
	d := diagnosisView{On: nodename.Of(res.GetNode(), res.GetNodeId()), Findings: []diagnose.Finding{}, Facts: res.GetFacts()}
	cutOff := false
	for _, f := range res.GetFindings() {
		found := findingFromProto(f)
		cutOff = cutOff || found.Check == diagnose.CheckNode && found.Severity == diagnose.Broken
		d.Findings = append(d.Findings, found)
	}
	if creds, err := dir.Load(identity.SlotNode); err == nil && cutOff {
		for _, p := range coordinators(ctx, creds, dir) {
			d.Findings = append(d.Findings, diagnose.Coordinator(d.Node, p))
		}
	}
	if !json.Valid(d.Facts) {
		d.Facts = nil
	}
	d.Findings = append(d.Findings, diagnose.Finding{Severity: diagnose.OK, Check: diagnose.CheckNode, Text: fmt.Sprintf("its agent runs (pid %d) at %s", here.PID, here.Addresses[len(here.Addresses)-1])})
	v := &doctorView{Nodes: []diagnosisView{d}}
	v.judge()
	return v
}

// coordinators says which of the cluster's coordinators answer this machine.
func coordinators(ctx context.Context, creds *identity.Credentials, dir identity.Dir) []diagnose.Peer {
	cluster, err := dir.Cluster()
	if err != nil {
		return nil
	}
	var peers []diagnose.Peer
	for _, address := range cluster.Coordinators {
		peers = append(peers, diagnose.Peer{Name: "the coordinator's machine", Address: address})
	}
	ctx, cancel := context.WithTimeout(ctx, 10*time.Second)
	defer cancel()
	return examine.Dial(ctx, examine.Config{Peers: peers, Dial: func(ctx context.Context, p diagnose.Peer) error {
		conn, err := creds.Dial(ctx, p.Address, identity.ALPNControl, identity.Expect{Roles: []identity.Role{identity.RoleCoordinator}})
		if err != nil {
			return err
		}
		return conn.Close()
	}})
}
