// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

// Package readiness decides whether a deployment is ready, and describes what its stages wait for.
//
// The coordinator and its subsystems import it. It does no I/O.
package readiness

import (
	"cmp"
	"fmt"
	"slices"
	"strings"

	"google.golang.org/protobuf/proto"

	"github.com/distorch/distorch/coordinator/internal/clusterstate"
	"github.com/distorch/distorch/coordinator/internal/quarantine"
	"github.com/distorch/distorch/internal/base/plaintext"
	"github.com/distorch/distorch/internal/problems"
	pb "github.com/distorch/distorch/proto/distorch/v1"
	"github.com/distorch/distorch/store"
)

// Recovery describes the progress of a deployment that was placed again, such as "node b lost,
// loading 1.2 GB on c, about 9 s".
func Recovery(st *store.State, p *pb.Plan) string {
	parts := []string{p.GetCause()}
	left, seen := 0.0, map[string]bool{}
	var starting []string // nodes that have nothing to read
	for _, s := range store.Seats(p) {
		what := StageProblem(st, p, s.Stage)
		o := clusterstate.Observation(st, p, s)
		loads := o == nil || o.GetState() == pb.Observed_LOADING
		_, here := st.Nodes[s.GetNode()]
		switch {
		case what == "" || seen[s.GetNode()]:
			continue
		case !here || !loads || st.Nodes[s.GetNode()].Value.GetIncarnation() != s.GetIncarnation():
			parts = append(parts, s.GetNodeName()+": "+what)
			continue
		}
		seen[s.GetNode()] = true
		if o.GetCopy().GetTotalBytes() > 0 {
			parts = append(parts, s.GetNodeName()+" "+copyProgress(o.GetCopy()))
			continue
		}
		bytes, rest := uint64(0), 1.0
		for _, other := range store.Seats(p) {
			if other.GetNode() == s.GetNode() {
				bytes += other.GetForecast().GetLoadBytes()
			}
		}
		if o.GetTotalBytes() > 0 {
			rest -= min(1, float64(o.GetLoadedBytes())/float64(o.GetTotalBytes()))
		}
		if bytes = uint64(rest * float64(bytes)); bytes == 0 {
			starting = append(starting, s.GetNodeName())
			continue
		}
		parts = append(parts, "loading "+clusterstate.FormatBytes(bytes)+" on "+s.GetNodeName())
		left = max(left, rest*p.GetForecast().GetLoadSeconds())
	}
	if len(parts) == 1 {
		parts = append(parts, "continuing on "+clusterstate.ListSome(starting))
	}
	if left >= 1 {
		parts = append(parts, fmt.Sprintf("about %.0f s", left))
	}
	return strings.Join(parts, ", ")
}

// LoadingDetail returns why a deployment takes longer to load than reading its weights does: it is recovering, or a
// node is downloading the weights. It returns "" otherwise.
func LoadingDetail(d *pb.DeploymentStatus) string {
	if d.GetReady() {
		return ""
	}
	if d.GetPlan().GetCause() != "" {
		return d.GetMessage()
	}
	for _, o := range d.GetObserved() {
		if o.GetCopy() != nil && o.GetEpoch() == d.GetPlan().GetEpoch() {
			return copyProgress(o.GetCopy())
		}
	}
	return ""
}

// UnreadyNodes returns the names of the nodes that a ready deployment runs without, because their replicas are not
// loaded yet. It returns nil during a recovery, which the status's message describes.
func UnreadyNodes(d *pb.DeploymentStatus) (names []string) {
	for _, s := range d.GetPlan().GetStages() {
		if slices.Contains(d.Loading, s.Pipeline) && d.Plan.Cause == "" && !slices.Contains(names, s.NodeName) {
			names = append(names, s.NodeName)
		}
	}
	return names
}

// SecondsLeft forecasts the time until a deployment has read its weights. It is 0 if it reads none.
func SecondsLeft(d *pb.DeploymentStatus) float64 {
	p, rest := d.GetPlan(), 0.0
	if d.GetReady() || p.GetResumes() != 0 || p.GetGeneration() != d.Spec.GetGeneration() {
		return 0
	}
	for _, s := range store.Seats(p) {
		i := slices.IndexFunc(d.Observed, func(o *pb.Observed) bool { return o.Node == s.Node && o.Epoch == p.Epoch })
		switch {
		case s.OnDemand:
		case i < 0:
			rest = 1
		case d.Observed[i].State == pb.Observed_LOADING:
			rest = max(rest, 1-float64(d.Observed[i].LoadedBytes)/float64(max(d.Observed[i].TotalBytes, 1)))
		}
	}
	return rest * p.GetForecast().GetLoadSeconds()
}

// BackgroundCopies describes the unfinished background copies of a deployment's model, such as "attic can help when it
// has the model: copied 6.1 of 11.9 GB from den, 52 s left". It returns "" if there are none.
func BackgroundCopies(st *store.State, deployment string) string {
	spec := st.Specs[deployment].Value
	partner := st.Specs[cmp.Or(spec.GetSecond(), spec.GetFirst())].Value
	var texts []string
	for of, e := range st.Copies {
		switch name := clusterstate.NodeName(st, of.Node); {
		case of.Of != spec.GetModel() && of.Of != partner.GetModel():
		case e.Value.GetError() != "":
			texts = append(texts, name+" could not copy the model: "+plaintext.Truncate(e.Value.GetError(), clusterstate.MaxMessage, "…"))
		case len(e.Value.GetCopy().GetFrom()) == 0:
			texts = append(texts, name+" can help when it has the model, and is about to copy it")
		default:
			texts = append(texts, name+" can help when it has the model: "+copyProgress(e.Value.GetCopy()))
		}
	}
	slices.Sort(texts)
	return strings.Join(texts, "; ")
}

// copyProgress describes a node's download of weights, such as "copied 6.1 of 11.9 GB from desktop,
// 52 s left".
func copyProgress(c *pb.WeightsCopy) string {
	if c.GetTotalBytes() == 0 {
		return "starting to copy the file"
	}
	unit, name := 1e9, "GB"
	if c.GetTotalBytes() < 1e9 {
		unit, name = 1e6, "MB"
	}
	text := fmt.Sprintf("copied %.1f of %.1f %s", float64(c.GetCopiedBytes())/unit, float64(c.GetTotalBytes())/unit, name)
	if len(c.GetFrom()) > 0 {
		text += " from " + clusterstate.ListSome(c.GetFrom())
	} else {
		text += "; no node that has the file answers now"
	}
	if left := c.GetLeft().AsDuration(); left > 0 && len(c.GetFrom()) > 0 && c.GetCopiedBytes() < c.GetTotalBytes() {
		text += fmt.Sprintf(", %.0f s left", max(1, left.Seconds()))
	}
	if len(c.GetWrong()) > 0 {
		text += "; " + clusterstate.ListSome(c.GetWrong()) + " sent corrupt data and is excluded"
	}
	return text
}

// Check reports whether all stages of at least one pipeline are loaded by the processes that the
// plan names. The message describes the state, and loading lists the pipelines that are not ready
// yet.
func Check(st *store.State, d *pb.DeploymentStatus) (ready bool, message string, loading []uint32) {
	p := d.Plan
	switch {
	case p == nil:
		return false, "the leader has not placed it yet", nil
	case p.GetDeploymentId() != d.Spec.GetId() || p.GetGeneration() != d.Spec.GetGeneration():
		return false, fmt.Sprintf("the leader has not placed generation %d yet", d.Spec.GetGeneration()), nil
	case len(p.GetStages()) == 0:
		return false, p.GetInfeasible(), nil
	case Refusal(st, p) != "":
		return false, Refusal(st, p), nil
	}
	var missing []string
	pipelines := 0
	for _, s := range store.Seats(p) {
		if s.Member == 0 && (s.Index == 0 || s.GetPipeline() != p.Stages[s.Index-1].GetPipeline()) {
			pipelines++
		}
		what := StageProblem(st, p, s.Stage)
		if b := quarantine.OfNode(st, s.GetNode(), s.GetIncarnation()); what == "" && b != nil && s.GetOnDemand() {
			what = b.GetWhy()
		}
		if what == "" || IsLostMember(st, s) {
			continue
		}
		if text := s.GetNodeName() + ": " + what; !slices.Contains(missing, text) {
			missing = append(missing, text)
		}
		if !slices.Contains(loading, s.GetPipeline()) {
			loading = append(loading, s.GetPipeline())
		}
	}
	why := strings.Join(missing, "; ")
	if p.GetCause() != "" && len(missing) > 0 {
		why = Recovery(st, p)
	}
	switch {
	case len(missing) == 0:
		return true, cmp.Or(Outage(st, p), LostMembers(st, p), "ready"), nil
	case len(loading) < pipelines:
		return true, fmt.Sprintf("%d of %d replicas are ready; %s", pipelines-len(loading), pipelines, why), loading
	}
	return false, why, nil
}

// AwaitingUpgrade returns a plan that waits, instead of one with a stage on a node that speaks another protocol. A
// leader of that protocol makes such plans, and this coordinator cannot run them. It returns other plans unchanged.
func AwaitingUpgrade(st *store.State, p *pb.Plan) *pb.Plan {
	for _, s := range store.Seats(p) {
		n := st.Nodes[s.GetNode()].Value
		if m := problems.CompareProtocol(n); m != nil && n.GetIncarnation() == s.GetIncarnation() {
			waiting := proto.CloneOf(p)
			waiting.Stages, waiting.Paused = nil, true
			waiting.Infeasible = "deployment " + p.GetDeployment() + ": it waits for an upgrade: " + m.Error()
			return waiting
		}
	}
	return p
}

// Refusal returns why a node refused the recorded graph of a plan, or "". Waiting does not fix that.
// The plan serves without an on-demand replica that refused it.
func Refusal(st *store.State, p *pb.Plan) string {
	for _, s := range store.Seats(p) {
		if o := clusterstate.Observation(st, p, s); o.GetState() == pb.Observed_FAILED && o.GetRefused() && !s.GetOnDemand() {
			return "node " + s.GetNodeName() + " refused its graph: " + plaintext.Truncate(o.GetMessage(), clusterstate.MaxMessage, "…")
		}
	}
	return ""
}

// Outage describes a quarantined node or link that a plan still uses because nothing else fits. It
// returns "" if there is none.
func Outage(st *store.State, p *pb.Plan) string {
	if cause := OutageCause(st, p); cause != "" {
		return cause + "; " + OutageFix
	}
	return ""
}

// OutageFix is the second half of an Outage.
const OutageFix = "runs resume when this is fixed, or when another node has enough free memory"

// OutageCause returns the first half of an Outage, or "".
func OutageCause(st *store.State, p *pb.Plan) string {
	for _, s := range store.Seats(p) {
		if b := quarantine.OfNode(st, s.GetNode(), s.GetIncarnation()); s.Needed() && b != nil {
			return fmt.Sprintf("node %s at %s: %s", s.GetNodeName(), s.GetAddress(), b.GetWhy())
		}
	}
	if b := quarantine.OfPlanLink(st, p); b != nil {
		return fmt.Sprintf("node %s does not reach node %s: %s", clusterstate.NodeName(st, b.Node), clusterstate.NodeName(st, b.Peer), b.Why)
	}
	return ""
}

// aboutToLoad is the problem of a stage whose node has not reported on the plan yet.
const aboutToLoad = "about to load the model"

// StageProblem returns why a stage cannot run, or "" if it is ready.
func StageProblem(st *store.State, p *pb.Plan, s *pb.Stage) string {
	n, ok := st.Nodes[s.GetNode()]
	switch {
	case !ok:
		return "the node left the cluster; start its agent again"
	case n.Value.GetIncarnation() != s.GetIncarnation():
		return "the node restarted"
	case problems.CompareProtocol(n.Value) != nil:
		return problems.CompareProtocol(n.Value).Error()
	case clusterstate.IsPaused(st, s.GetNode()):
		return "the node is paused"
	}
	o := st.Observed[store.NodeOf{Of: cmp.Or(s.GetReportedAs(), p.GetDeployment()), Node: s.GetNode()}].Value
	// A plan that was loaded beside another has just taken its place.
	if beside := st.Observed[store.NodeOf{Of: store.Observing(p.GetDeployment(), true), Node: s.GetNode()}].Value; p.GetRelieves() != 0 && !s.GetOnDemand() && beside.GetEpoch() == p.GetEpoch() {
		o = beside
	}
	if o.GetDeploymentId() != p.GetDeploymentId() || o.GetEpoch() != p.GetEpoch() || o.GetIncarnation() != s.GetIncarnation() {
		return aboutToLoad
	}
	switch o.GetState() {
	case pb.Observed_READY:
		return ""
	case pb.Observed_LOADING:
		if o.GetCopy() != nil {
			return copyProgress(o.GetCopy())
		}
		return fmt.Sprintf("loading, %s of %s", clusterstate.FormatBytes(o.GetLoadedBytes()), clusterstate.FormatBytes(o.GetTotalBytes()))
	case pb.Observed_FAILED:
		return "failed: " + plaintext.Truncate(o.GetMessage(), clusterstate.MaxMessage, "…")
	}
	return "it has unloaded the model"
}

// IsLostMember reports whether a sequence-parallel stage runs without one of its members, because
// that member's process has ended or is unreachable. The other members have all weights.
func IsLostMember(st *store.State, s store.Seat) bool {
	if s.Needed() {
		return false
	}
	return st.Nodes[s.GetNode()].Value.GetIncarnation() != s.GetIncarnation() || quarantine.OfNode(st, s.GetNode(), s.GetIncarnation()) != nil
}

// LostMembers describes the members that a deployment's stages run without. It returns "" if there
// are none.
func LostMembers(st *store.State, p *pb.Plan) string {
	var lost []string
	for _, s := range store.Seats(p) {
		if IsLostMember(st, s) {
			lost = append(lost, s.GetNodeName())
		}
	}
	if len(lost) == 0 {
		return ""
	}
	return fmt.Sprintf("node %s lost; the others compute its tokens too", strings.Join(lost, ", "))
}

// AddMemberProblems adds the reason for each lost member to the statistics of a plan's stages. The
// group leader knows the reason only until shortly after a run.
func AddMemberProblems(st *store.State, p *pb.Plan, stats []*pb.StageStats) []*pb.StageStats {
	for _, s := range store.Seats(p) {
		if !IsLostMember(st, s) {
			continue
		}
		why := quarantine.OfNode(st, s.GetNode(), s.GetIncarnation()).GetWhy()
		if st.Nodes[s.GetNode()].Value.GetIncarnation() != s.GetIncarnation() {
			why = StageProblem(st, p, s.Stage)
		}
		for _, x := range stats {
			if int(x.GetStage()) == s.Index && s.Member < len(x.GetMembers()) {
				x.Members[s.Member].Problem = why
			}
		}
	}
	return stats
}
