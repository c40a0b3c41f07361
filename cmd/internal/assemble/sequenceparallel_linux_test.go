// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package assemble

import (
	"context"
	"errors"
	"fmt"
	"os/exec"
	"strings"
	"syscall"
	"testing"
	"time"

	"github.com/distorch/distorch/agent/engine"
	"github.com/distorch/distorch/agent/engine/native"
	"github.com/distorch/distorch/agent/engine/native/isa"
	"github.com/distorch/distorch/agent/engine/torch/torchtest"
	"github.com/distorch/distorch/agent/group"
	"github.com/distorch/distorch/agent/members"
	"github.com/distorch/distorch/model/tensor"
	"github.com/distorch/distorch/placement"
	pb "github.com/distorch/distorch/proto/distorch/v1"
	"github.com/distorch/distorch/test/support/freezetest"
)

// Two agents that share the tokens give the picture of one.
func TestTokensOverTwoAgents(t *testing.T) { simulate(t, testTokensOverTwoAgents) }

func testTokensOverTwoAgents(t *testing.T) {
	co := startCoordinator(t, testConfig(t.TempDir()))
	conn := operator(t, co)
	for _, name := range []string{"a", "b"} {
		startAgent(t, name, token(t, conn), t.TempDir())
	}
	deploySplit(t, conn, "layers")
	await(t, conn, "the demo on one agent", ready)
	want, _, err := runForward(t, conn)
	if err != nil {
		t.Fatal(err)
	}
	deploySplit(t, conn, "tokens")
	status := await(t, conn, "the demo on two agents", func(s *pb.DeploymentStatus) bool {
		return s.Ready && len(s.Plan.Stages) == 1 && len(s.Plan.Stages[0].Members) == 2
	})
	got, stats, err := runForward(t, conn)
	if err != nil {
		t.Fatal(err)
	}
	if string(got) != string(want) {
		t.Error("two agents give other bits than one")
	}
	cond, step := request(t, "large red circle on blue")
	web, _, err := newWebClient(t, conn, "comfy").forward("demo", tensor.F32, map[string]string{"run": "r"}, append(cond, step...)...)
	if err != nil || string(floats(web...)) != string(want) {
		t.Errorf("as ComfyUI asks: other bits, or %v", err)
	}
	if m := stats[0].GetMembers(); len(m) != 2 || m[0].GetShare() == 0 || m[0].GetShare()+m[1].GetShare() != 1 {
		t.Errorf("members say %v", m)
	}
	if c := status.Plan.Stages[0].NumericsClass; c == "" || c != status.Stages[0].NumericsClass {
		t.Errorf("the plan has the class %q, what runs %q", c, status.Stages[0].NumericsClass)
	}
	if status.Plan.GetNumerics() != "equals one device ("+plainClass(t)+")" {
		t.Errorf("numerics: %q", status.Plan.GetNumerics())
	}
}

// With K and V in 8 bits agents give a picture of their own class: the same one however many
// they are, also when one is lost.
func TestNarrowOverTwoAgents(t *testing.T) {
	co := startCoordinator(t, testConfig(t.TempDir()))
	conn := operator(t, co)
	agents := map[string]*child{}
	for _, name := range []string{"a", "b"} {
		agents[name] = spawn(t, childSpec{Agent: name, Token: token(t, conn), DataDir: t.TempDir()}, (*exec.Cmd).Start)
	}
	for _, a := range agents {
		a.await("ready")
	}
	shared := func(s *pb.DeploymentStatus) bool { return s.Ready && len(s.Plan.Stages[0].Members) == 2 }
	deploySplit(t, conn, "tokens")
	await(t, conn, "the demo on two agents", shared)
	whole, _, err := runForward(t, conn)
	if err != nil {
		t.Fatal(err)
	}
	_, err = pb.NewControlClient(conn).Deploy(t.Context(), &pb.DeployRequest{Spec: &pb.DeploymentSpec{
		Name: "demo", Model: "demo.safetensors", Workload: &pb.Workload{Dims: demoDims, InFlight: 2}, Split: "tokens", Kv: "int8",
	}})
	if err != nil {
		t.Fatal(err)
	}
	status := await(t, conn, "K and V in 8 bits", func(s *pb.DeploymentStatus) bool { return shared(s) && s.Plan.Stages[0].Kv != "" })
	if n := status.Plan.Numerics; n != "stable for this plan ("+status.Plan.Stages[0].NumericsClass+")" || !strings.HasSuffix(n, "+kv8)") {
		t.Errorf("numerics: %q", n)
	}
	want, _, err := runForward(t, conn)
	if err != nil || string(want) == string(whole) {
		t.Fatalf("8 bits change nothing, or %v", err)
	}
	if off := relativeError(t, want, whole); off > 0.1 {
		t.Errorf("%.3g from one device's", off)
	}
	agents[status.Plan.Stages[0].Members[1].NodeName].kill()
	if got, _, err := runForward(t, conn); err != nil || string(got) != string(want) {
		t.Errorf("by the first one alone: other bits, or %v", err)
	}
}

// A device whose rows have other bits when others compute the rest is no member, unless the
// deployment allows that: the class has another name then, and the bits are those of the plan.
func TestTokensWithUnlikeRowsOnPyTorch(t *testing.T) {
	co := startCoordinator(t, testConfig(t.TempDir()))
	conn, python := operator(t, co), torchtest.UnlikePython(t)
	for _, name := range []string{"a", "b"} {
		cfg := testConfig(t.TempDir())
		cfg.Agent.Engine, cfg.Agent.Torch.Python = "torch", python
		startAgentWith(t, name, token(t, conn), cfg)
	}
	deploySplit(t, conn, "tokens")
	status := await(t, conn, "the demo on one agent", ready)
	if s := status.Plan.Stages[0]; len(s.Members) > 0 {
		t.Errorf("members %v", s.Members)
	}
	want, _, err := runForward(t, conn)
	if err != nil {
		t.Fatal(err)
	}
	nodes, err := pb.NewControlClient(conn).ListNodes(t.Context(), &pb.ListNodesRequest{})
	if err != nil {
		t.Fatal(err)
	}
	why := ""
	for _, n := range nodes.Nodes {
		for _, u := range n.Record.Devices[0].UnlikeRows {
			why = u.Reason
		}
	}
	if !strings.Contains(why, "gives different results for") {
		t.Errorf("no node says why: %q", why)
	}
	_, err = pb.NewControlClient(conn).Deploy(t.Context(), &pb.DeployRequest{Spec: &pb.DeploymentSpec{
		Name: "demo", Model: "demo.safetensors", Workload: &pb.Workload{Dims: demoDims, InFlight: 2}, Split: "tokens", Numerics: "any",
	}})
	if err != nil {
		t.Fatal(err)
	}
	status = await(t, conn, "the demo on two agents", func(s *pb.DeploymentStatus) bool {
		return s.Ready && len(s.Plan.Stages[0].Members) == 2
	})
	if n := status.Plan.Numerics; !strings.HasPrefix(n, "stable for this plan (torch/") || !strings.HasSuffix(n, "/tokens2)") {
		t.Errorf("numerics: %q", n)
	}
	first, _, err := runForward(t, conn)
	again, _, errAgain := runForward(t, conn)
	if err := errors.Join(err, errAgain); err != nil {
		t.Fatal(err)
	}
	if string(first) != string(again) {
		t.Error("the same plan gives other bits")
	}
	if string(first) == string(want) {
		t.Error("the bits are those of one device")
	}
}

// A member that freezes or is killed costs the step alone: the other one does it again.
func TestLostMember(t *testing.T) {
	co := startCoordinator(t, testConfig(t.TempDir()))
	conn := operator(t, co)
	agents := map[string]*child{}
	for _, name := range []string{"a", "b"} {
		agents[name] = spawn(t, childSpec{Agent: name, Token: token(t, conn), DataDir: t.TempDir()}, (*exec.Cmd).Start)
	}
	for _, a := range agents {
		a.await("ready")
	}
	deploySplit(t, conn, "layers")
	await(t, conn, "the demo on one agent", ready)
	want, err := forwards(t, conn)(0)
	if err != nil {
		t.Fatal(err)
	}
	deploySplit(t, conn, "tokens")
	before := await(t, conn, "the demo on two agents", func(s *pb.DeploymentStatus) bool {
		return s.Ready && len(s.Plan.Stages) == 1 && len(s.Plan.Stages[0].Members) == 2
	})
	other := agents[before.Plan.Stages[0].Members[1].NodeName]
	forward, step := forwards(t, conn), uint32(0)
	until := func(what string, parts int) { // that take part
		t.Helper()
		for deadline := time.Now().Add(30 * time.Second); ; step++ {
			out, err := forward(step)
			if err != nil || string(out) != string(want) {
				t.Fatalf("%s: other bits, or %v", what, err)
			}
			res, err := pb.NewControlClient(conn).Status(t.Context(), &pb.StatusRequest{Name: "demo"})
			if err != nil {
				t.Fatal(err)
			}
			stages := res.Deployments[0].GetStages()
			took := 0
			for _, s := range stages {
				for _, m := range s.GetMembers() {
					if m.GetShare() > 0 {
						took++
					}
				}
			}
			if took == parts {
				return
			}
			if time.Now().After(deadline) {
				t.Fatalf("%s: %v", what, stages)
			}
		}
	}
	until("by both", 2)
	freezetest.Process(t, other.cmd.Process.Pid)
	until("with one frozen", 1)
	other.signal(syscall.SIGCONT)
	until("by both again", 2)
	other.kill()
	until("with one killed", 1)
}

// Who leads has weights that the others lack: when it is lost, those left load them, and the
// picture goes on.
func TestLostLeader(t *testing.T) {
	co := startCoordinator(t, testConfig(t.TempDir()))
	conn := operator(t, co)
	agents := map[string]*child{}
	for _, name := range []string{"a", "b"} {
		agents[name] = spawn(t, childSpec{Agent: name, Token: token(t, conn), DataDir: t.TempDir()}, (*exec.Cmd).Start)
	}
	for _, a := range agents {
		a.await("ready")
	}
	deploySplit(t, conn, "tokens")
	before := await(t, conn, "the demo on two agents", func(s *pb.DeploymentStatus) bool {
		return s.Ready && len(s.Plan.Stages) == 1 && len(s.Plan.Stages[0].Members) == 2
	})
	m := before.Plan.Stages[0].Members
	if len(m[0].Without) > 0 || len(m[1].Without) == 0 {
		t.Errorf("members are without %v and %v", m[0].Without, m[1].Without)
	}
	forward := namedForwards(t, conn, "fox")
	want, err := forward(0)
	if err != nil {
		t.Fatal(err)
	}
	agents[m[0].NodeName].kill()
	if got, err := forward(1); err != nil || string(got) != string(want) {
		t.Errorf("by the one that is left: other bits, or %v", err)
	}
}

// sequenceParallelRig has the demo's blocks on one stage that agents share, with other instruction sets;
// the first alone has text. exchange may be rows or heads. Members beyond the number of agents
// are further devices of these, by turns.
func sequenceParallelRig(t testing.TB, exchange string, agents int, shares []float64, wrap func(int, engine.Engine) engine.Engine) *rig {
	t.Helper()
	r, ctx := emptyRig(t, "bf16")
	r.shareStage(ctx, exchange, agents, shares, wrap)
	return r
}

// shareStage adds the stage of sequenceParallelRig to an empty rig, whose graph may have a coded state.
func (r *rig) shareStage(ctx context.Context, exchange string, agents int, shares []float64, wrap func(int, engine.Engine) engine.Engine) {
	t := r.t
	t.Helper()
	s := &pb.Stage{Blocks: 6, Head: true, Tail: true, Split: "tokens", Exchange: exchange}
	sets := isa.Supported()
	var sessions []engine.Session
	var classes []string
	for i, share := range shares {
		var e engine.Engine
		e, err := native.New(native.Config{ISA: sets[len(sets)-1-i%(len(sets)-1)], Threads: 1 + i%2})
		if err != nil {
			t.Fatal(err)
		}
		if wrap != nil {
			e = wrap(i, e)
		}
		classes = append(classes, class(t, e, "bf16"))
		if i < agents {
			sessions = append(sessions, r.newAgent(ctx, i, e).session)
		} else {
			own, err := e.Open(ctx, native.CPU)
			if err != nil {
				t.Fatal(err)
			}
			sessions = append(sessions, own)
		}
		n := r.agents[i%agents].node
		s.Members = append(s.Members, &pb.Member{Node: n.ID(), NodeName: fmt.Sprintf("n%d", i%agents), Device: fmt.Sprintf("cpu%d", i/agents), Address: n.Address(), Incarnation: n.Incarnation(), Share: share, Heads: share, DeviceClass: classes[i]})
		if i > 0 && r.graph.StateBits() == 0 {
			s.Members[i].Without = []string{"txt"}
		}
	}
	s.NumericsClass = placement.SeqParallelClass(classes, false)
	m := s.Members[0]
	s.Node, s.NodeName, s.Device, s.Address, s.Incarnation = m.Node, m.NodeName, m.Device, m.Address, m.Incarnation
	r.plan.Stages = []*pb.Stage{s}
	for i := range s.Members {
		a := r.agents[i%agents]
		cfg, done := r.config(i%agents, s)
		defer done()
		cfg.Session = sessions[i]
		own, err := group.Load(t.Context(), group.Config{Stage: cfg, Heads: exchange == members.ExchangeHeads, Without: s.Members[i].Without})
		if err != nil {
			t.Fatal(err)
		}
		if i > 0 {
			seat, err := a.members.Sit(r.plan, 0, i, own)
			if err != nil {
				t.Fatal(err)
			}
			if i < agents {
				r.hosts(i, seat.Close)
				continue
			}
			t.Cleanup(func() {
				seat.Close()
				if err := sessions[i].Close(); err != nil {
					t.Error(err)
				}
			})
			continue
		}
		g, err := a.members.Lead(r.plan, 0, own)
		if err != nil {
			t.Fatal(err)
		}
		h, err := a.serve.HostShared(r.plan, 0, g, a.session)
		if err != nil {
			t.Fatal(err)
		}
		r.hosts(i, h.Close)
	}
	t.Cleanup(r.close)
	r.node, r.server = r.newEndpoint(ctx)
	r.ctx = ctx
}

// A member that is lost in the middle of a forward leaves a gap between the others' tokens,
// which they close: the bits stay, and late rows change nothing.
func TestMemberLostInTheMiddle(t *testing.T) { simulate(t, testMemberLostInTheMiddle) }

func testMemberLostInTheMiddle(t *testing.T) {
	want, _, err := newRig(t, "bf16", []int{6}, nil).forward(t.Context())
	if err != nil {
		t.Fatal(err)
	}
	for _, exchange := range []string{"rows", members.ExchangeHeads} {
		phase(t, exchange, func(t *testing.T) { loseMember(t, exchange, want) })
	}
}

// Two machines with two cards each are four members: some meet in one process, others over the
// network, and they exchange beside each other.
func TestCardsOfTwoNodes(t *testing.T) { simulate(t, testCardsOfTwoNodes) }

func testCardsOfTwoNodes(t *testing.T) {
	want, _, err := newRig(t, "bf16", []int{6}, nil).forward(t.Context())
	if err != nil {
		t.Fatal(err)
	}
	for _, exchange := range []string{"rows", members.ExchangeHeads} {
		r := sequenceParallelRig(t, exchange, 2, []float64{0.4, 0.2, 0.2, 0.2}, nil)
		out, stats, err := r.forward(t.Context())
		if err != nil || string(out) != string(want) {
			t.Fatalf("%s: other bits, or %v", exchange, err)
		}
		for _, m := range stats[0].GetMembers() {
			if m.Share == 0 {
				t.Errorf("%s: %s/%s has no part: %s", exchange, m.NodeName, m.Device, m.Problem)
			}
		}
	}
}

// A member that does not reach the first one, which does reach it, takes no part, and who looks
// reads what to do.
func TestPortsOpenOneWay(t *testing.T) { simulate(t, testPortsOpenOneWay) }

func testPortsOpenOneWay(t *testing.T) {
	r := sequenceParallelRig(t, "rows", 2, []float64{0.5, 0.5}, nil)
	closed := closedPort(t)
	r.plan.Stages[0].Members[0].Address = closed // as the other member has it
	want, _, err := newRig(t, "bf16", []int{6}, nil).forward(t.Context())
	if err != nil {
		t.Fatal(err)
	}
	out, stats, err := r.forward(t.Context())
	if err != nil || string(out) != string(want) {
		t.Fatalf("other bits, or %v", err)
	}
	m := stats[0].GetMembers()
	if len(m) != 2 || m[0].Share != 1 || !strings.Contains(m[1].Problem, "it cannot reach node n0 at "+closed+", although that node reaches it: ") || strings.Contains(m[1].Problem, "firewall") {
		t.Errorf("members say %v", m)
	}
}

func loseMember(t *testing.T, exchange string, want []byte) {
	g := newGate()
	r := sequenceParallelRig(t, exchange, 3, []float64{0.5, 0.3, 0.2}, g.wrap(1))
	got := make(chan error, 1)
	go func() {
		out, _, err := r.forward(t.Context())
		if err == nil && string(out) != string(want) {
			err = errors.New("other bits")
		}
		got <- err
	}()
	<-g.reached
	if m := r.agents[2].members; m.Empty() || !m.Running() {
		t.Error("an agent that shares another one's stage counts as idle while it computes")
	}
	r.agents[1].cancel()
	if err := answer(t, got); err != nil {
		t.Error(err)
	}
	close(g.open)
	for range 3 { // shares follow the measured times
		if out, _, err := r.forward(t.Context()); err != nil || string(out) != string(want) {
			t.Errorf("by those left: other bits, or %v", err)
		}
	}
}

// LoRAs change the rows, or the columns, of every member as they change those of one.
func TestLoRAOfMembers(t *testing.T) { simulate(t, testLoRAOfMembers) }

func testLoRAOfMembers(t *testing.T) {
	dir := demoLoRA(t)
	co := startCoordinator(t, testConfig(t.TempDir()))
	conn := operator(t, co)
	for _, name := range []string{"a", "b"} {
		cfg := testConfig(t.TempDir())
		cfg.Models.Dirs = append(cfg.Models.Dirs, dir)
		startAgentWith(t, name, token(t, conn), cfg)
	}
	if s, err := deployLoRA(t, conn, "", 0.5, &pb.Pin{Node: "a", Blocks: 6}); err != nil || !s.Ready {
		t.Fatalf("%v, %v", s, err)
	}
	strength := map[string]float32{"style.safetensors": 0.8}
	want := withStrengths(t, conn, nil, strength)
	for _, split := range []string{"tokens", "tensor"} {
		_, err := pb.NewControlClient(conn).Deploy(t.Context(), &pb.DeployRequest{Spec: &pb.DeploymentSpec{
			Name: "demo", Model: "demo.safetensors", Workload: &pb.Workload{Dims: demoDims, InFlight: 2}, Split: split,
			Loras: []*pb.LoRA{{Name: "style", Strength: 0.5}},
		}})
		if err != nil {
			t.Fatal(err)
		}
		await(t, conn, "the demo with a LoRA on two agents", func(s *pb.DeploymentStatus) bool {
			return s.Ready && len(s.Plan.Stages[0].Members) == 2 && s.Plan.Stages[0].Split == split
		})
		if got := withStrengths(t, conn, nil, strength); string(got) != string(want) {
			t.Errorf("%s: %.3g from one device's", split, relativeError(t, got, want))
		}
	}
}
