// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package coordinator

import (
	"strings"
	"testing"

	"google.golang.org/protobuf/proto"

	"github.com/distorch/distorch/coordinator/internal/convert"
	"github.com/distorch/distorch/model/arch"
	"github.com/distorch/distorch/model/graph/wire"
	"github.com/distorch/distorch/model/tensor"
	pb "github.com/distorch/distorch/proto/distorch/v1"
	"github.com/distorch/distorch/store"
)

// formerRecord is one by a build that normalised with another eps.
func formerRecord(t *testing.T, id string) *pb.ModelRecord {
	t.Helper()
	r := modelRecord(id, id, tiny, tensor.F32)
	var err error
	if r.HyperParameters, err = arch.HyperParameters(tiny); err != nil {
		t.Fatal(err)
	}
	for _, run := range r.Graph.Runs {
		for _, n := range run.Block.Nodes {
			if n.Attrs.GetEps() > 0 {
				n.Attrs.Eps = 1e-3
			}
		}
	}
	return r
}

func digestOf(t *testing.T, r *pb.ModelRecord) string {
	t.Helper()
	g, err := wire.FromProto(r.Graph)
	if err != nil {
		t.Fatal(err)
	}
	d, err := wire.Digest(g)
	if err != nil {
		t.Fatal(err)
	}
	return d
}

func TestCorrected(t *testing.T) {
	t.Parallel()
	former, right := formerRecord(t, "m"), modelRecord("m", "m", tiny, tensor.F32)
	for name, c := range map[string]struct {
		change func(*pb.ModelRecord)
		want   bool
		note   string
	}{
		"as the former build wrote it": {func(*pb.ModelRecord) {}, true, ""},
		"as this build writes it":      {func(r *pb.ModelRecord) { r.Graph = right.Graph }, false, ""},
		"a graph that cannot be read":  {func(r *pb.ModelRecord) { r.Graph.OpSet = 99 }, true, ""},
		"a newer architecture":         {func(r *pb.ModelRecord) { r.Architecture = "flux9" }, false, ""},
		"a newer hyper-parameter":      {func(r *pb.ModelRecord) { r.HyperParameters["window"] = "7" }, false, ""},
		"no hyper-parameters":          {func(r *pb.ModelRecord) { r.HyperParameters = nil }, false, ""},
		"a weight that was not read":   {func(r *pb.ModelRecord) { r.Weights = r.Weights[1:] }, false, "this one reads " + former.Weights[0].Name + " too"},
	} {
		r := proto.CloneOf(former)
		c.change(r)
		m := convert.ModelFromProto("m", r)
		if (m.Corrected != nil) != c.want || !strings.Contains(m.Note, c.note) || (m.Note == "") != (c.note == "") {
			t.Errorf("%s: corrected %v, note %q", name, m.Corrected != nil, m.Note)
		}
	}
}

// A record of a former build gets this build's graph, what runs is placed again,
// and whoever leads next with the same build writes nothing.
func TestCorrectedGraphIsWrittenOnce(t *testing.T) { simulate(t, testCorrectedGraphIsWrittenOnce) }

func testCorrectedGraphIsWrittenOnce(t *testing.T) {
	c := newCluster(t)
	former := formerRecord(t, "m")
	right := digestOf(t, modelRecord("m", "m", tiny, tensor.F32))
	put(c, store.ModelKey("m"), former)
	c.join("m", map[string]float64{"a": 1e9})
	put(c, store.SpecKey("d"), &pb.DeploymentSpec{Name: "d", Id: "1", Generation: 1, Model: "m", ModelName: "m", Workload: &pb.Workload{
		Dims: map[string]int64{"width": 64, "height": 64, "text_tokens": 8, "batch": 1},
	}})
	// The former build's plan.
	put(c, store.PlanKey("d"), &pb.Plan{Deployment: "d", DeploymentId: "1", Epoch: 3, Generation: 1, Model: "m", ModelName: "m", Graph: digestOf(t, former), Dtype: "bf16", Stages: []*pb.Stage{
		{Node: "n-a", NodeName: "a", Device: "cpu", Address: "a:7800", Incarnation: "a1", Blocks: 8, Head: true, Tail: true},
	}})

	_, stop := c.run("one:1")
	st := c.until("a plan by the corrected graph", planned("d", 4))
	if got := digestOf(t, st.Models["m"].Value); got != right || st.Plans["d"].Value.Graph != right {
		t.Errorf("the record has the graph %s, the plan names %s; want %s", got, st.Plans["d"].Value.Graph, right)
	}
	want := proto.CloneOf(former)
	want.Graph = st.Models["m"].Value.Graph
	if !proto.Equal(want, st.Models["m"].Value) {
		t.Error("more than the graph of the record was changed")
	}
	stop()

	_, stop = c.run("two:1")
	put(c, store.NodeKey("n-b"), nodeRecord("b", 1e9))
	put(c, store.SpecKey("e"), spec("e", "m", func(s *pb.DeploymentSpec) {
		s.Id, s.Generation, s.Workload.Dims = "2", 1, map[string]int64{"width": 64, "height": 64, "text_tokens": 8, "batch": 1}
	}))
	after := c.until("the next leader's first plan", planned("e", 1))
	if after.Models["m"].Revision != st.Models["m"].Revision || after.Plans["d"].Value.Epoch != 4 {
		t.Errorf("the record was written again (%d, %d), or the plan (epoch %d)", st.Models["m"].Revision, after.Models["m"].Revision, after.Plans["d"].Value.Epoch)
	}
	stop()
}

// A stage is not ready while its graph is not the one that the record has.
func TestOtherGraphIsNotReady(t *testing.T) { simulate(t, testOtherGraphIsNotReady) }

func testOtherGraphIsNotReady(t *testing.T) {
	c := newCluster(t)
	r := modelRecord("m", "m", tiny, tensor.F32)
	put(c, store.ModelKey("m"), r)
	c.join("m", map[string]float64{"a": 1e9})
	co := c.new("one:1")
	p := &pb.Plan{Deployment: "d", DeploymentId: "1", Epoch: 1, Generation: 1, Model: "m", ModelName: "m", Stages: []*pb.Stage{{Node: "n-a", Incarnation: "a1", Blocks: 8, Head: true, Tail: true}}}
	put(c, store.SpecKey("d"), &pb.DeploymentSpec{Name: "d", Id: "1", Generation: 1, Model: "m"})
	c.loads(p, pb.Observed_READY, "")
	for graph, want := range map[string]bool{"": false, digestOf(t, r): true, "another": false} {
		p.Graph = graph
		put(c, store.PlanKey("d"), p)
		st := c.until("the plan", func(st *store.State) bool { return st.Plans["d"].Value.GetGraph() == graph })
		if d := co.statuses.statusOf(st, "d"); d.Ready != want || want == strings.Contains(d.Message, "was corrected") {
			t.Errorf("graph %q: ready %v, %q", graph, d.Ready, d.Message)
		}
	}
}
