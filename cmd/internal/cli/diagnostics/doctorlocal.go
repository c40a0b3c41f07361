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

// diagnoseLocal diagnoses this machine, through its agent if one is running. Model folders given by
// flags are examined directly, because the agent has its own.
func diagnoseLocal(env *cmdutil.Env, cmd *cobra.Command) (*doctorView, error) {
	cfg, _, err := env.LoadConfig(cmd)
	if err != nil {
		return nil, err
	}
	if _, err := os.Stat(cfg.DataDir); err != nil { // doctor must not create the data directory
		exam := assemble.Examination(cfg, identity.Dir{}, env.Version)
		exam.Certificate = ""
		exam.Running = isListening(cmd.Context(), cfg.Agent.Listen)
		return newDoctorView(examine.Examine(cmd.Context(), exam))
	}
	dir, err := identity.OpenDir(cfg.DataDir)
	if err != nil {
		return nil, err
	}
	here, err := assemble.FindHere(dir)
	if err == nil && !cmd.Flags().Changed("models") && !cmd.Flags().Changed("comfyui") {
		if v := diagnoseLocalAgent(cmd.Context(), here, dir); v != nil {
			return v, nil
		}
	}
	exam := assemble.Examination(cfg, dir, env.Version)
	creds, err := dir.Load(identity.SlotNode)
	if err == nil {
		exam.Node, exam.NodeID = creds.Self().Name, creds.Self().ID
	}
	exam.Running = isListening(cmd.Context(), cfg.Agent.Listen)
	v, err2 := newDoctorView(examine.Examine(cmd.Context(), exam))
	if err != nil || err2 != nil || exam.Running {
		return v, err2
	}
	_, noCA := dir.CA()
	v.Nodes[0].Findings = append(v.Nodes[0].Findings, diagnose.Asleep(noCA == nil, probeCoordinators(cmd.Context(), creds, dir)))
	v.updateWorst()
	return v, nil
}

// diagnoseLocalAgent returns the diagnosis of this machine's agent. It returns nil if the agent
// does not respond or is too old for local requests.
func diagnoseLocalAgent(ctx context.Context, here assemble.Here, dir identity.Dir) *doctorView {
	ctx, cancel := context.WithTimeout(ctx, doctorTimeout)
	defer cancel()
	res, err := here.Diagnose(ctx, dir)
	if err != nil {
		return nil
	}
	d := diagnosisView{On: nodename.Of(res.GetNode(), res.GetNodeId()), Findings: []diagnose.Finding{}, Facts: res.GetFacts()}
	partitioned := false
	for _, f := range res.GetFindings() {
		found := findingFromProto(f)
		partitioned = partitioned || found.Check == diagnose.CheckNode && found.Severity == diagnose.Broken
		d.Findings = append(d.Findings, found)
	}
	if creds, err := dir.Load(identity.SlotNode); err == nil && partitioned {
		for _, p := range probeCoordinators(ctx, creds, dir) {
			d.Findings = append(d.Findings, diagnose.Coordinator(d.Node, p))
		}
	}
	if !json.Valid(d.Facts) {
		d.Facts = nil
	}
	d.Findings = append(d.Findings, diagnose.Finding{Severity: diagnose.OK, Check: diagnose.CheckNode, Text: fmt.Sprintf("its agent is running (pid %d) at %s", here.PID, here.Addresses[len(here.Addresses)-1])})
	v := &doctorView{Nodes: []diagnosisView{d}}
	v.updateWorst()
	return v
}

// probeCoordinators tests which of the cluster's coordinators this machine can reach.
func probeCoordinators(ctx context.Context, creds *identity.Credentials, dir identity.Dir) []diagnose.Peer {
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
