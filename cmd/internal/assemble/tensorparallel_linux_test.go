// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package assemble

import (
	"context"
	"errors"
	"fmt"
	"os/exec"
	"slices"
	"strings"
	"testing"

	"google.golang.org/grpc"
	"google.golang.org/protobuf/proto"

	"github.com/distorch/distorch/agent/engine"
	"github.com/distorch/distorch/agent/engine/native"
	"github.com/distorch/distorch/agent/engine/native/isa"
	"github.com/distorch/distorch/agent/engine/torch/torchtest"
	"github.com/distorch/distorch/agent/ranks"
	"github.com/distorch/distorch/coordinator/endpoint"
	pb "github.com/distorch/distorch/proto/distorch/v1"
	"github.com/distorch/distorch/test/support/freezetest"
)

// awaitTensorParallel awaits the demo with its weights shared by so many nodes.
func awaitTensorParallel(t *testing.T, conn *grpc.ClientConn, nodes int, sums bool) *pb.DeploymentStatus {
	t.Helper()
	return await(t, conn, "the demo on an island", func(s *pb.DeploymentStatus) bool {
		all := s.GetPlan().GetStages()
		return s.Ready && len(all) == 1 && all[0].Split == "tensor" && len(all[0].Members) == nodes && all[0].Sums == sums
	})
}

// Two agents that share the weights give the picture of one, each with a part of its memory.
func TestWeightsOverTwoAgents(t *testing.T) { simulate(t, testWeightsOverTwoAgents) }

func testWeightsOverTwoAgents(t *testing.T) {
	co := startCoordinator(t, testConfig(t.TempDir()))
	conn := operator(t, co)
	for _, name := range []string{"a", "b"} {
		startAgent(t, name, token(t, conn), t.TempDir())
	}
	deploySplit(t, conn, "layers")
	await(t, conn, "the demo on one agent", ready)
	want, alone, err := runForward(t, conn)
	if err != nil {
		t.Fatal(err)
	}
	deploySplit(t, conn, "tensor")
	plan := awaitTensorParallel(t, conn, 2, false).Plan
	got, stats, err := runForward(t, conn)
	if err != nil || string(got) != string(want) {
		t.Fatalf("two agents give other bits than one, or %v", err)
	}
	if plan.GetNumerics() != "equals one device ("+plainClass(t)+")" {
		t.Errorf("numerics: %q", plan.GetNumerics())
	}
	if m := stats[0].GetMembers(); len(m) != 2 || !m[1].GetWeights() || m[0].GetShare()+m[1].GetShare() != 1 {
		t.Errorf("members say %v", m)
	}
	peak := stats[0].AccountPeakBytes
	if peak > alone[0].AccountPeakBytes*2/3 {
		t.Errorf("a rank took %d bytes, one agent %d", peak, alone[0].AccountPeakBytes)
	}
	const kernels = 1 << 20 // their scratch is the node's overhead
	if counted := plan.Stages[0].Forecast.PeakBytes; peak < counted || peak > counted+kernels {
		t.Errorf("a rank took %d bytes, the plan counts %d", peak, counted)
	}

	deploySplit(t, conn, "sums")
	if n := awaitTensorParallel(t, conn, 2, true).Plan.GetNumerics(); !strings.HasPrefix(n, "stable for this plan") || !strings.HasSuffix(n, "/tp2)") {
		t.Errorf("numerics of sums: %q", n)
	}
	first, _, err := runForward(t, conn)
	if err != nil || string(first) == string(want) {
		t.Fatalf("sums have the bits of one agent, or %v", err)
	}
	if again, _, err := runForward(t, conn); err != nil || string(again) != string(first) {
		t.Errorf("sums have other bits each time, or %v", err)
	}
}

// On PyTorch the class names the ranks, and the picture is close to that of one agent.
func TestWeightsOverTwoAgentsOnPyTorch(t *testing.T) {
	python := torchtest.Python(t)
	co := startCoordinator(t, testConfig(t.TempDir()))
	conn := operator(t, co)
	for _, name := range []string{"a", "b"} {
		cfg := testConfig(t.TempDir())
		cfg.Agent.Engine, cfg.Agent.Torch.Python = "torch", python
		startAgentWith(t, name, token(t, conn), cfg)
	}
	deploySplit(t, conn, "layers")
	await(t, conn, "the demo on one agent", ready)
	want, _, err := runForward(t, conn)
	if err != nil {
		t.Fatal(err)
	}
	deploySplit(t, conn, "tensor")
	if n := awaitTensorParallel(t, conn, 2, false).Plan.GetNumerics(); !strings.HasPrefix(n, "stable for this plan (torch/") || !strings.HasSuffix(n, "/tp2)") {
		t.Errorf("numerics: %q", n)
	}
	got, _, err := runForward(t, conn)
	if err != nil {
		t.Fatal(err)
	}
	if d := relativeError(t, got, want); !(d < 2e-2) {
		t.Errorf("it is %g off", d)
	}
}

// A rank that freezes, and one that is killed, cost a new placement each, and not the picture.
func TestLostRankOfIsland(t *testing.T) {
	co := startCoordinator(t, testConfig(t.TempDir()))
	conn := operator(t, co)
	agents := map[string]*child{}
	for _, name := range []string{"a", "b", "c"} {
		agents[name] = spawn(t, childSpec{Agent: name, Token: token(t, conn), DataDir: t.TempDir()}, (*exec.Cmd).Start)
	}
	for _, a := range agents {
		a.await("ready")
	}
	second := func() *child {
		s := await(t, conn, "the demo on an island", func(s *pb.DeploymentStatus) bool { return s.Ready && len(s.Plan.Stages[0].Members) > 1 })
		return agents[s.Plan.Stages[0].Members[1].NodeName]
	}
	deploySplit(t, conn, "tensor")
	killed := second()
	forward := namedForwards(t, conn, "fox")
	want, err := forward(0)
	if err != nil {
		t.Fatal(err)
	}
	killed.kill()
	if got, err := forward(1); err != nil || string(got) != string(want) {
		t.Fatalf("with one killed: other bits, or %v", err)
	}
	awaitTensorParallel(t, conn, 2, false)
	frozen := second()
	freezetest.Process(t, frozen.cmd.Process.Pid)
	defer frozen.kill()
	if got, err := forward(2); err != nil || string(got) != string(want) {
		t.Fatalf("with one frozen: other bits, or %v", err)
	}
	s := await(t, conn, "the demo on what is left", ready)
	if len(s.Plan.Stages[0].Members) > 0 || !strings.Contains(s.Plan.Cause, " lost") {
		t.Errorf("left is %v", s.Plan)
	}
}

// tensorParallelRig has the demo on ranks of these shares, as each of them knows them. Those beyond the
// number of agents are further devices of these, by turns. A further rank has the stage as sees leaves it.
func tensorParallelRig(t *testing.T, agents int, shares [][]float64, wrap func(int, engine.Engine) engine.Engine, sees ...func(rank int, s *pb.Stage)) *rig {
	t.Helper()
	r, ctx := emptyRig(t, "bf16")
	s := &pb.Stage{Blocks: 6, Head: true, Tail: true, Split: "tensor"}
	var sessions []engine.Session
	for i := range shares {
		var e engine.Engine
		e, err := native.New(native.Config{ISA: slices.Max(isa.Supported()), Threads: 1})
		if err != nil {
			t.Fatal(err)
		}
		if wrap != nil {
			e = wrap(i, e)
		}
		if i < agents {
			r.newAgent(ctx, i, e)
			r.hosts(i, func() {})
			sessions = append(sessions, r.agents[i].session)
		} else {
			own, err := e.Open(ctx, native.CPU)
			if err != nil {
				t.Fatal(err)
			}
			t.Cleanup(func() { _ = own.Close() })
			sessions = append(sessions, own)
		}
		n := r.agents[i%agents].node
		s.Members = append(s.Members, &pb.Member{Node: n.ID(), NodeName: fmt.Sprintf("n%d", i%agents), Address: n.Address(), Incarnation: n.Incarnation(), Share: shares[0][i]})
	}
	m := s.Members[0]
	s.Node, s.NodeName, s.Address, s.Incarnation = m.Node, m.NodeName, m.Address, m.Incarnation
	r.plan.Stages = []*pb.Stage{s}
	for i := range shares {
		a := r.agents[i%agents]
		cfg, done := r.config(i%agents, s)
		defer done()
		own, err := ranks.Load(t.Context(), ranks.Config{Stage: cfg, Ranks: []ranks.Rank{{Session: sessions[i]}}, Island: &ranks.Island{Shares: shares[i], Rank: i}})
		if err != nil {
			t.Fatal(err)
		}
		if i > 0 {
			plan := proto.CloneOf(r.plan)
			for _, change := range sees {
				change(i, plan.Stages[0])
			}
			seat, err := a.members.SitRank(plan, 0, i, own)
			if err != nil {
				t.Fatal(err)
			}
			t.Cleanup(seat.Close)
			continue
		}
		g, err := a.members.LeadRanks(r.plan, 0, own)
		if err != nil {
			t.Fatal(err)
		}
		h, err := a.serve.HostShared(r.plan, 0, g, a.session)
		if err != nil {
			t.Fatal(err)
		}
		t.Cleanup(h.Close)
	}
	t.Cleanup(r.close)
	r.node, r.server = r.newEndpoint(ctx)
	r.ctx = ctx
	return r
}

// Two machines with two cards each are four ranks, of unequal shares.
func TestRanksOfTwoNodes(t *testing.T) { simulate(t, testRanksOfTwoNodes) }

func testRanksOfTwoNodes(t *testing.T) {
	want, _, err := newRig(t, "bf16", []int{6}, nil).forward(t.Context())
	if err != nil {
		t.Fatal(err)
	}
	shares := []float64{0.2, 0.4, 0.1, 0.3}
	r := tensorParallelRig(t, 2, [][]float64{shares, shares, shares, shares}, nil)
	for range 3 {
		if out, _, err := r.forward(t.Context()); err != nil || string(out) != string(want) {
			t.Fatalf("other bits, or %v", err)
		}
	}
}

// Ranks that do not cut alike, as those of two builds might, compute nothing.
func TestRanksThatDisagree(t *testing.T) { simulate(t, testRanksThatDisagree) }

func testRanksThatDisagree(t *testing.T) {
	_, _, err := tensorParallelRig(t, 2, [][]float64{{0.5, 0.5}, {0.75, 0.25}}, nil).forward(t.Context())
	if err == nil || !strings.Contains(err.Error(), "node n1: it partitions the weights differently from node n0; install the same distorch on both") {
		t.Error(err)
	}
}

// A rank that is lost in the middle of a forward holds nobody up, and is named.
func TestRankLostInTheMiddle(t *testing.T) { simulate(t, testRankLostInTheMiddle) }

func testRankLostInTheMiddle(t *testing.T) {
	g, shares := newGate(), []float64{0.5, 0.25, 0.25}
	r := tensorParallelRig(t, 3, [][]float64{shares, shares, shares}, g.wrap(2))
	defer close(g.open)
	got := make(chan error, 1)
	go func() {
		_, _, err := r.forward(t.Context())
		got <- errors.Join(err, errors.New("it ended"))
	}()
	<-g.reached
	r.agents[2].cancel()
	if err := answer(t, got); !strings.Contains(err.Error(), "node n2") {
		t.Error(err)
	}
}

// What ranks still write of a forward that was given up changes nothing of the next one.
func TestRanksAfterCancel(t *testing.T) { simulate(t, testRanksAfterCancel) }

func testRanksAfterCancel(t *testing.T) {
	want, _, err := newRig(t, "bf16", []int{6}, nil).forward(t.Context())
	if err != nil {
		t.Fatal(err)
	}
	g, shares := newGate(), []float64{0.5, 0.25, 0.25}
	r := tensorParallelRig(t, 3, [][]float64{shares, shares, shares}, g.wrap(1))
	run, digest, step := r.begin(t)
	ctx, cancel := context.WithCancel(t.Context())
	got := make(chan error, 1)
	go func() {
		_, err := r.server.Forward(ctx, &pb.ForwardRequest{Run: run, Conditioning: digest, Tensors: step})
		got <- err
	}()
	<-g.reached
	cancel()
	if answer(t, got) == nil {
		t.Error("a forward that nobody wants has an answer")
	}
	close(g.open)
	if out, _, err := r.forward(t.Context()); err != nil || string(out) != string(want) {
		t.Errorf("other bits, or %v", err)
	}
}

// A rank that another one cannot write to is named with it, so that the two are kept apart; who
// asks is told what to do.
func TestRanksThatDoNotReachEachOther(t *testing.T) {
	for name, c := range map[string]struct {
		shares []float64
		to     int
		says   string
	}{
		"ports open one way": {[]float64{0.5, 0.5}, 0, "node n1: it cannot reach node n0 at CLOSED, although that node reaches it: no connection"},
		"two further ones":   {[]float64{0.5, 0.25, 0.25}, 2, "node n2: node n1 cannot reach it at "},
	} {
		t.Run(name, func(t *testing.T) {
			simulate(t, func(t *testing.T) {
				closed := closedPort(t)
				r := tensorParallelRig(t, len(c.shares), slices.Repeat([][]float64{c.shares}, len(c.shares)), nil, func(rank int, s *pb.Stage) {
					if rank == 1 {
						s.Members[c.to].Address = closed
					}
				})
				blamed := make(chan endpoint.Blame, 8)
				r.blame = func(b endpoint.Blame) { blamed <- b }
				r.node, r.server = r.newEndpoint(r.ctx)
				if _, _, err := r.forward(t.Context()); err == nil || !strings.Contains(strings.ReplaceAll(err.Error(), closed, "CLOSED"), c.says) || strings.Contains(err.Error(), "\n") {
					t.Fatal(err)
				}
				m := r.plan.Stages[0].Members
				if b := <-blamed; b.Node != m[1].Node || b.Peer != m[c.to].Node {
					t.Errorf("suspected %+v", b)
				}
			})
		})
	}
}
