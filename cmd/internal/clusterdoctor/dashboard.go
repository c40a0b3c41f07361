// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package clusterdoctor

import (
	"context"
	"errors"
	"slices"

	"google.golang.org/grpc/status"

	"github.com/distorch/distorch/agent/diagnose"
	"github.com/distorch/distorch/coordinator/web"
	pb "github.com/distorch/distorch/proto/distorch/v1"
)

// Control is the part of a coordinator that a Dashboard calls.
type Control interface {
	ListNodes(context.Context, *pb.ListNodesRequest) (*pb.ListNodesResponse, error)
	ListModels(context.Context, *pb.ListModelsRequest) (*pb.ListModelsResponse, error)
	Diagnose(context.Context, *pb.DiagnoseRequest) (*pb.DiagnoseResponse, error)
}

// Dashboard implements web.Doctor inside a coordinator.
type Dashboard struct{ Control Control }

// Check compares the nodes' versions and their copies of model files. It calls no agent.
func (d Dashboard) Check(ctx context.Context) ([]web.Finding, error) {
	list, err := d.Control.ListNodes(ctx, &pb.ListNodesRequest{})
	if err != nil {
		return nil, err
	}
	var members []diagnose.Member
	var names []string
	for _, n := range list.GetNodes() {
		members, names = append(members, NewMember(n.GetRecord())), append(names, n.GetRecord().GetName())
	}
	models, err := d.Control.ListModels(ctx, &pb.ListModelsRequest{})
	return toWeb("", append(diagnose.Cluster(members, names), CheckCopies(models.GetModels(), names)...)...), err
}

// Diagnose examines the named machines. For a single machine, the others also try to reach it.
func (d Dashboard) Diagnose(ctx context.Context, names []string) ([]web.Finding, error) {
	if len(names) == 0 {
		return nil, nil
	}
	list, err := d.Control.ListNodes(ctx, &pb.ListNodesRequest{})
	if err != nil {
		return nil, err
	}
	var absent []diagnose.Missing
	for _, n := range list.GetAbsent() {
		if slices.Contains(names, n.GetName()) {
			absent = append(absent, diagnose.Missing{Name: n.GetName(), Measuring: n.GetMeasuring()})
		}
	}
	findings := toWeb("", diagnose.Away(absent)...)
	if len(absent) == len(names) {
		return findings, nil
	}
	examined, between := Diagnose(ctx, d.ask, list.GetNodes(), names, len(names) == 1)
	for _, r := range examined {
		for _, f := range r.Response.GetFindings() {
			findings = append(findings, toWeb(r.Node.GetName(), FindingFromProto(f))...)
		}
	}
	models, err := d.Control.ListModels(ctx, &pb.ListModelsRequest{})
	return append(findings, toWeb("", append(between, CheckCopies(models.GetModels(), names)...)...)...), err
}

func (d Dashboard) ask(ctx context.Context, req *pb.DiagnoseRequest) (*pb.DiagnoseResponse, error) {
	ctx, cancel := context.WithTimeout(ctx, Timeout)
	defer cancel()
	res, err := d.Control.Diagnose(ctx, req)
	if err != nil {
		return nil, errors.New(status.Convert(err).Message())
	}
	return res, nil
}

func toWeb(machine string, all ...diagnose.Finding) (converted []web.Finding) {
	for _, f := range all {
		converted = append(converted, web.Finding{Severity: string(f.Severity), Check: f.Check, Machine: machine, Subject: f.Subject, Text: f.Text, Fix: f.Mend})
	}
	return converted
}
