// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package machines

import (
	"regexp"
	"slices"

	"github.com/distorch/distorch/internal/problems"
	pb "github.com/distorch/distorch/proto/distorch/v1"
)

// Problems returns what limits the use of a registered node, worst first.
func Problems(in Input, r *pb.NodeRecord) []*pb.Finding {
	return problems.List(problems.Node{
		Record: r, Link: in.State.Links[r.GetId()].Value, IsUnresponsive: stateOf(in, r) == Unresponsive,
		Peer: func(id string) *pb.NodeRecord { return in.State.Nodes[id].Value },
	}, in.Now)
}

// addProblems sets a machine's condition and problems.
func (m *Machine) addProblems(in Input, r *pb.NodeRecord) {
	all := Problems(in, r)
	m.Condition = problems.Condition(r, all)
	for _, f := range all {
		finding := Finding{Severity: problems.Severity(f), Check: f.GetCheck(), Text: f.GetText() + ".", Fix: fixSentence(f.GetMend())}
		if f.GetCheck() == problems.CheckPause { // ComfyUI's tab tells the owner's pause from an automatic one by this code.
			finding.Subject = r.GetPause().GetCause()
		}
		m.Problems = append(m.Problems, finding)
	}
}

// trailingCommand matches a fix that ends in a command line without further words.
var trailingCommand = regexp.MustCompile(`^([^:]+): ((?:sudo|distorch) [^,;(]+|.+ -m pip install .+)$`)

// fixSentence returns a fix as a sentence, with backticks around its command line.
func fixSentence(fix string) string {
	return sentence(trailingCommand.ReplaceAllString(fix, "$1: `$2`"))
}

// hasProblem reports whether one of a machine's problems is of a kind.
func (m *Machine) hasProblem(check string) bool {
	return slices.ContainsFunc(m.Problems, func(f Finding) bool { return f.Check == check })
}
