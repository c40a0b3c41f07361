// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

// Package clusterdoctor diagnoses a cluster's nodes through a coordinator. `distorch doctor` and the
// dashboard share it, so packages doctor and assemble import it.
package clusterdoctor

import (
	"context"
	"slices"
	"sync"
	"time"

	"github.com/distorch/distorch/agent/diagnose"
	"github.com/distorch/distorch/internal/problems"
	pb "github.com/distorch/distorch/proto/distorch/v1"
)

const (
	// Timeout bounds the answer of a node: PyTorch's start from a cold disk.
	Timeout = 90 * time.Second
	// Concurrency is how many nodes are asked at one time.
	Concurrency = 16
)

// Ask has a node diagnose itself. The text of its error is shown to the user.
type Ask func(context.Context, *pb.DiagnoseRequest) (*pb.DiagnoseResponse, error)

// Result is one node's part of a diagnosis.
type Result struct {
	Node     *pb.NodeRecord
	Response *pb.DiagnoseResponse // nil if the node did not answer
}

// Diagnose examines the nodes whose names are in about. Every other node only dials about[0], and is
// not asked if reach is false. It returns the results of the examined nodes, and the findings
// between the nodes.
func Diagnose(ctx context.Context, ask Ask, nodes []*pb.NodeStatus, about []string, reach bool) (examined []Result, between []diagnose.Finding) {
	members, results := make([]diagnose.Member, len(nodes)), make([]Result, len(nodes))
	var group sync.WaitGroup
	slots := make(chan struct{}, Concurrency)
	for i, n := range nodes {
		r := n.GetRecord()
		members[i], results[i].Node = NewMember(r), r
		if !reach && !slices.Contains(about, r.GetName()) {
			continue
		}
		group.Go(func() {
			slots <- struct{}{}
			defer func() { <-slots }()
			members[i], results[i].Response = DiagnoseNode(ctx, ask, r, about)
			members[i].IsUnreachable = slices.ContainsFunc(n.GetProblems(), problems.IsUnreachable)
			for _, p := range n.GetProblems() {
				f := FindingFromProto(p)
				f.Subject = "" // the text names the node
				members[i].Problems = append(members[i].Problems, f)
			}
		})
	}
	group.Wait()
	examined = slices.DeleteFunc(results, func(r Result) bool { return !slices.Contains(about, r.Node.GetName()) })
	return examined, diagnose.Cluster(members, about)
}

// NewMember converts the record of a node that has not been asked.
func NewMember(r *pb.NodeRecord) diagnose.Member {
	return diagnose.Member{
		Name: r.GetName(), Address: r.GetAddress(), Version: r.GetVersion(),
		System: diagnose.SystemOf(r.GetSystem(), r.GetPlatform()),
	}
}

// DiagnoseNode requests a full diagnosis if the node is in about. Otherwise it only tests the
// node's connection to about[0]. The response is nil if the node did not answer.
func DiagnoseNode(ctx context.Context, ask Ask, r *pb.NodeRecord, about []string) (diagnose.Member, *pb.DiagnoseResponse) {
	m := NewMember(r)
	m.Asked = true
	req := &pb.DiagnoseRequest{Node: r.GetId()}
	if !slices.Contains(about, m.Name) {
		req.Reach = about[0]
	}
	begin := time.Now()
	res, err := ask(ctx, req)
	took := time.Since(begin)
	if err != nil {
		m.Error = err.Error()
		return m, nil
	}
	// The node took its time between the call's begin and end.
	m.Offset, m.Within = time.Unix(0, res.GetUnixNanos()).Sub(begin.Add(took/2)), took/2
	for _, p := range res.GetPeers() {
		m.Peers = append(m.Peers, diagnose.Peer{
			Name: p.GetName(), Address: p.GetAddress(), Failure: diagnose.Failure(p.GetFailure()), Error: p.GetError(), RoundTrip: p.GetRoundTrip().AsDuration(),
		})
	}
	return m, res
}

// CheckCopies compares the copies of the model files that at least one of the named nodes has.
func CheckCopies(models []*pb.ModelStatus, about []string) []diagnose.Finding {
	var files []diagnose.File
	for _, m := range models {
		f := diagnose.File{Name: m.GetRecord().GetName(), Difference: m.Difference}
		held := false
		for _, c := range m.Copies {
			held = held || slices.Contains(about, c.Node)
			f.Copies = append(f.Copies, diagnose.Copy{Node: c.Node, Path: c.Path, Read: c.Content != "", Problem: c.Problem})
		}
		if held {
			files = append(files, f)
		}
	}
	return diagnose.Copies(files)
}

// FindingFromProto converts an agent's finding.
func FindingFromProto(f *pb.Finding) diagnose.Finding {
	severity := map[pb.Finding_Severity]diagnose.Severity{
		pb.Finding_OK: diagnose.OK, pb.Finding_NOTE: diagnose.Note, pb.Finding_BROKEN: diagnose.Broken,
	}[f.GetSeverity()]
	if severity == "" { // one that this version does not know is worth a look
		severity = diagnose.Warning
	}
	return diagnose.Finding{Severity: severity, Check: f.GetCheck(), Subject: f.GetSubject(), Text: f.GetText(), Mend: f.GetMend(), Unused: f.GetUnused()}
}
