// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package cluster

import (
	"io"

	"github.com/distorch/distorch/cmd/internal/cli/cmdutil"
	"github.com/distorch/distorch/cmd/internal/output"
	"github.com/distorch/distorch/internal/problems"
	pb "github.com/distorch/distorch/proto/distorch/v1"
)

type problemView struct {
	Severity string `json:"severity"`
	Check    string `json:"check"`
	Text     string `json:"text"`
	Fix      string `json:"fix"`
}

// describeProblems returns a node's condition and problems.
func describeProblems(n *pb.NodeStatus) (condition string, views []problemView) {
	all := n.GetProblems()
	for _, f := range all {
		views = append(views, problemView{problems.Severity(f), f.GetCheck(), f.GetText(), f.GetMend()})
	}
	return problems.Condition(n.GetRecord(), all), views
}

// writeProblems prints each problem as a paragraph. A fix stays on one line, so that it can be copied.
func writeProblems(w io.Writer, nodes []nodeView) error {
	p := &cmdutil.Printer{W: w}
	for _, n := range nodes {
		for _, f := range n.Problems {
			p.Line("")
			for _, line := range output.Wrap(output.Clean(f.Text), output.Columns(w)) {
				p.Line("%s", line)
			}
			p.Line("  fix: %s", output.Clean(f.Fix))
		}
	}
	return p.Err
}
