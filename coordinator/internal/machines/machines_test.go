// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package machines

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"math/rand/v2"
	"strings"
	"sync"
	"testing"
	"testing/synctest"
	"time"

	"github.com/google/go-cmp/cmp"
	"google.golang.org/protobuf/types/known/wrapperspb"

	pb "github.com/distorch/distorch/proto/distorch/v1"
	"github.com/distorch/distorch/store"
)

// newInput returns nodes whose ids are their names. Each has 100 bytes of RAM and a GPU of 24.
func newInput(names ...string) Input {
	st := &store.State{
		Nodes: map[string]store.Entry[*pb.NodeRecord]{}, Links: map[string]store.Entry[*pb.LinkRecord]{},
		Names: map[string]store.Entry[*wrapperspb.StringValue]{}, Cordons: map[string]store.Entry[*pb.CordonRecord]{},
	}
	for _, name := range names {
		st.Nodes[name] = store.Entry[*pb.NodeRecord]{Value: &pb.NodeRecord{Id: name, Name: name, Devices: []*pb.Device{
			{Name: "cpu", Unified: true, MemoryTotalBytes: 100, ReserveBytes: 10, OverheadBytes: 1},
			{Name: "cuda:0", Kind: "cuda", Model: "NVIDIA GeForce RTX 4090", MemoryTotalBytes: 24, ReserveBytes: 2},
		}}}
		st.Links[name] = store.Entry[*pb.LinkRecord]{Value: &pb.LinkRecord{NicBytesPerSecond: 1000, Peers: []*pb.PeerLink{{Node: "elsewhere"}}}}
	}
	return Input{State: st, Samples: map[string]Sample{}}
}

func (in *Input) addMissing(names ...string) {
	for _, name := range names {
		in.State.Names[name] = store.Entry[*wrapperspb.StringValue]{Value: wrapperspb.String("sha256:" + strings.Repeat(fmt.Sprint(len(in.State.Names)), 64))}
	}
}

func (in *Input) deploy(name string, stages ...*pb.Stage) *pb.Plan {
	p := &pb.Plan{DeploymentId: name, Stages: stages, Forecast: &pb.Forecast{StepSeconds: 1, ForwardSeconds: 1}}
	in.Deployments = append(in.Deployments, &pb.DeploymentStatus{Spec: &pb.DeploymentSpec{Name: name}, Plan: p, Ready: len(stages) > 0})
	return p
}

func stage(node string, peak uint64) *pb.Stage {
	return &pb.Stage{Node: node, Device: "cuda:0", Forecast: &pb.StageForecast{PeakBytes: peak}}
}

// describe returns "wan 12 (8 used), reserve 2, free 10".
func describe(m *Memory) (text string) {
	for _, o := range m.Owners {
		text += fmt.Sprintf("%s %d", strings.TrimSpace(strings.TrimPrefix(o.Kind+" "+o.Name, OwnerDeployment)), o.Bytes)
		if o.Used != nil {
			text += fmt.Sprintf(" (%d used)", *o.Used)
		}
		text += ", "
	}
	return fmt.Sprintf("%sfree %d", text, m.Free)
}

func TestGPUMemoryByOwner(t *testing.T) {
	for want, usage := range map[string]*pb.DeviceUsage{
		"wan 12, vae 4, reserve 2, free 6":                           nil, // an agent of the last release
		"wan 12 (6 used), vae 4 (2 used), reserve 2, free 6":         {UsedBytes: 8},
		"wan 15 (15 used), vae 5 (5 used), reserve 2, free 2":        {UsedBytes: 20},
		"wan 12 (6 used), vae 4 (2 used), others 5, free 3":          {UsedBytes: 8, OthersBytes: 5},
		"wan 6 (6 used), vae 2 (2 used), lent 14, reserve 2, free 0": {UsedBytes: 8, LentBytes: 14},
		"wan 1 (1 used), vae 4 (4 used), reserve 2, free 17":         {UsedBytes: 5, Idle: []string{"wan"}},
	} {
		in := newInput("a")
		in.deploy("wan", stage("a", 12)).Stages[0].Forecast.IdleBytes = 1
		in.deploy("vae", stage("a", 4))
		if usage != nil {
			usage.Name = "cuda:0"
			in.Samples["a"] = Sample{Usage: &pb.NodeUsage{Devices: []*pb.DeviceUsage{usage}}}
		}
		if got := describe(Build(in).Machines[0].Devices[1].Memory); got != want {
			t.Errorf("got %s, want %s", got, want)
		}
	}
}

func TestOthersMemoryIncludesAChild(t *testing.T) {
	for _, child := range []*pb.Child{nil, {Client: "den"}} {
		in := newInput("a")
		device := &pb.DeviceUsage{Name: "cuda:0", OthersBytes: 5, Child: child}
		in.Samples["a"] = Sample{Usage: &pb.NodeUsage{Devices: []*pb.DeviceUsage{device}}}
		got := Build(in).Machines[0].Devices[1].Memory.Owners[0]
		if got.Kind != OwnerOthers || got.HasChild != (child != nil) {
			t.Errorf("with the child %v, the first owner is %+v", child, got)
		}
	}
}

func TestRAMByOwner(t *testing.T) {
	in := newInput("a", "b")
	s := in.deploy("wan", stage("a", 12)).Stages[0]
	s.Forecast.HostPeakBytes, s.Tiers = 20, []*pb.BlockTier{{Kind: pb.BlockTier_REMOTE, Node: "b", Bytes: 30}}
	kept := stage("a", 12)
	kept.Forecast.RamCopyBytes = 11
	in.deploy("flux").Eviction = &pb.Eviction{InRam: &pb.Plan{Stages: []*pb.Stage{kept}}}
	in.Samples["b"] = Sample{Usage: &pb.NodeUsage{RamUsedBytes: 27, DonatedBytes: 25}}
	m := Build(in).Machines
	got := []string{describe(m[0].RAM), describe(m[1].RAM), describe(m[0].Devices[1].Memory), fmt.Sprint(m[0].Deployments, m[1].Deployments, m[1].Devices[1].Deployments)}
	want := []string{"wan 20, evicted flux 11, agent 1, reserve 10, free 58", "donated wan 30 (25 used), agent 3, reserve 10, free 57", "wan 12, reserve 2, free 10", "[wan] [wan] []"}
	if d := cmp.Diff(want, got); d != "" {
		t.Error(d)
	}
}

func TestMemoryAlwaysAddsUp(t *testing.T) {
	random := rand.New(rand.NewPCG(1, 2))
	for range 500 {
		n := func() uint64 { return random.Uint64N(30) }
		in := newInput("a")
		in.deploy("x", stage("a", n()))
		in.deploy("y", stage("a", n()))
		in.Samples["a"] = Sample{Usage: &pb.NodeUsage{RamUsedBytes: 5 * n(), DonatedBytes: n(), Devices: []*pb.DeviceUsage{{Name: "cuda:0", UsedBytes: n(), LentBytes: n(), OthersBytes: n()}}}}
		machine := Build(in).Machines[0]
		for _, m := range []*Memory{machine.RAM, machine.Devices[1].Memory} {
			sum := m.Free
			for _, o := range m.Owners {
				sum += o.Bytes
			}
			if sum != m.Total || m.Free > m.Total {
				t.Fatalf("%s does not add up to %d", describe(m), m.Total)
			}
		}
	}
}

func TestHeadlineAndTroubles(t *testing.T) {
	withChild := func(isWorking bool) func(*Input) {
		device := &pb.DeviceUsage{Name: "cuda:0", Child: &pb.Child{Client: "comfy", Working: isWorking}}
		return func(in *Input) { in.Samples["a"] = Sample{Usage: &pb.NodeUsage{Devices: []*pb.DeviceUsage{device}}} }
	}
	for _, c := range []struct {
		nodes  []string
		change func(*Input)
		want   string // the headline and the troubles
	}{
		{nil, func(*Input) {}, "No machine has joined yet."},
		{[]string{"a"}, func(in *Input) { in.deploy("wan", stage("a", 1)) }, "The only machine, a, is ready. 1 model is loaded."},
		{[]string{"a", "b"}, func(*Input) {}, "Both machines are ready. No model is loaded."},
		{[]string{"a"}, withChild(true), "The only machine, a, is ready. 1 ComfyUI job is running."},
		{[]string{"a"}, withChild(false), "The only machine, a, is ready."},
		{[]string{"a", "b"}, func(in *Input) { in.addMissing("c") }, "2 of 3 machines are ready. No model is loaded. | warning: c is missing."},
		{nil, func(in *Input) { in.addMissing("a", "b", "c", "d", "e") }, "None of the 5 machines is ready. No model is loaded. | error: a, b, c and 2 more are missing."},
		{[]string{"a", "b", "c"}, func(in *Input) {
			in.State.Cordons["a"] = store.Entry[*pb.CordonRecord]{Value: &pb.CordonRecord{}}
			in.Samples["b"] = Sample{Unresponsive: true}
			in.Samples["c"] = Sample{Usage: &pb.NodeUsage{Devices: []*pb.DeviceUsage{{Name: "cuda:0", Contended: true}}}}
		}, "1 of 3 machines is ready. No model is loaded. | error: b does not answer. | warning: Other programs fill cuda:0 on c, so steps are slow."},
		{[]string{"a"}, func(in *Input) {
			in.deploy("wan").Infeasible = "5 GB short"
			in.Deployments[0].Quarantines = []*pb.Quarantine{{Node: "a", Reason: "it failed"}}
			in.Findings = []Finding{{Severity: "ok", Text: "fine"}, {Severity: "warning", Text: "nodes run different versions"}}
			in.Coordinators = &pb.ListCoordinatorsResponse{Coordinators: []*pb.CoordinatorStatus{{Record: &pb.CoordinatorRecord{Name: "k"}}}}
		}, "The only machine, a, is ready. No model is loaded. | error: Coordinator k does not answer. | error: wan cannot run on these machines." +
			" | warning: a is quarantined: it failed. | warning: Nodes run different versions."},
		{[]string{"a"}, func(in *Input) {
			p := in.deploy("wan")
			p.Infeasible, p.Paused = "it needs a PC that is paused", true
		}, "The only machine, a, is ready. No model is loaded. | warning: wan waits for a paused PC."},
	} {
		in := newInput(c.nodes...)
		c.change(&in)
		cluster := Build(in).Cluster
		got := cluster.Headline
		for _, trouble := range cluster.Troubles {
			if got += fmt.Sprintf(" | %s: %s", trouble.Level, trouble.What); trouble.Fix == "" {
				t.Errorf("%q has no fix", trouble.What)
			}
		}
		if got != c.want {
			t.Errorf("got  %s\nwant %s", got, c.want)
		}
	}
}

func TestLinks(t *testing.T) {
	in := newInput("a", "b", "c")
	in.State.Links["b"].Value.Peers = []*pb.PeerLink{{Node: "a", BytesPerSecond: 100}}
	in.State.Links["a"].Value.Peers = nil // it has measured only its own address
	in.deploy("wan", stage("a", 1), stage("b", 1)).Stages[0].Forecast.HopSeconds = 0.25
	v := Build(in)
	want := Link{From: "a", To: "b", Rate: 100, Measured: true, Deployments: []string{"wan"}, Waits: []Wait{{"wan", 0.25}}}
	if d := cmp.Diff(want, v.Links[0]); d != "" || len(v.Links) != 6 || v.Links[5].Measured || v.Links[5].Rate != 1000 || v.Machines[0].NIC != 100 {
		t.Errorf("%s\n%+v", d, v.Links)
	}
	if want := "wan waits for the link from a to b: 25 % of each model call, by its forecast."; v.Cluster.LinkSummary != want {
		t.Errorf("got %q, want %q", v.Cluster.LinkSummary, want)
	}
}

func TestLargeClusterStaysSmall(t *testing.T) {
	var names []string
	group := stage("n0", 1)
	for i := range 64 {
		names = append(names, fmt.Sprint("n", i))
		group.Members = append(group.Members, &pb.Member{Node: names[i], Device: "cuda:0", BusySeconds: 0.5})
	}
	in := newInput(names...)
	if v := Build(in); len(v.Links) != 0 || v.Cluster.AllLinks {
		t.Errorf("an idle cluster has %d links", len(v.Links))
	}
	for _, n := range in.State.Nodes {
		n.Value.Lost = []*pb.LostDevice{{Name: "cuda:1", Reason: "it fell off the bus"}}
	}
	group.Forecast.ComputeSeconds = 1
	in.State.Links["n7"].Value.NicBytesPerSecond = 10
	in.deploy("wan", group)
	v := Build(in)
	text, err := json.Marshal(v)
	if err != nil || len(text) > 100_000 || len(v.Links)+v.Cluster.OmittedLinks != 64*63 || len(v.Cluster.Troubles) != maxListed+1 {
		t.Errorf("%d bytes, %d links, %d omitted, %d troubles, error %v", len(text), len(v.Links), v.Cluster.OmittedLinks, len(v.Cluster.Troubles), err)
	}
	if l := v.Links[0]; l.To != "n7" || l.longestWait().Share != 0.5 {
		t.Errorf("the first link is %+v, want the slowest with its wait", l)
	}
}

// agents has a node that computes 40 % of the time, one of the last release, and one that is down.
type agents struct {
	in    Input
	began time.Time
}

func (a agents) State(context.Context) (*store.State, <-chan struct{}, error) {
	return a.in.State, nil, nil
}

func (agents) Changed() <-chan struct{} { return nil }

func (agents) Status(context.Context, *pb.StatusRequest) (*pb.StatusResponse, error) {
	return &pb.StatusResponse{}, nil
}

func (a agents) NodeUsage(ctx context.Context, n *pb.NodeRecord) (*pb.NodeUsage, error) {
	switch up := time.Since(a.began).Seconds(); n.Name {
	case "busy":
		return &pb.NodeUsage{UptimeSeconds: up, InUse: true, Devices: []*pb.DeviceUsage{{Name: "cuda:0", BusySeconds: 0.4 * up}}}, nil
	case "down":
		<-ctx.Done()
		return nil, errors.New("timeout")
	}
	return nil, nil
}

func TestSourceFollowsTheAgents(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		var mu sync.Mutex
		var published map[string]any
		summary := func() (text string) {
			mu.Lock()
			defer mu.Unlock()
			for _, name := range []string{"busy", "old", "down"} {
				m := published[name].(Machine)
				if text += " " + m.State; m.Devices[1].Utilisation != nil {
					text += fmt.Sprint(" ", *m.Devices[1].Utilisation)
				}
			}
			return text
		}
		go Source(Config{Control: agents{newInput("busy", "old", "down"), time.Now()}})(t.Context(), func(kind string, objects map[string]any) {
			mu.Lock()
			defer mu.Unlock()
			if kind == "machine" {
				published = objects
			}
		})
		time.Sleep(500 * time.Millisecond)
		if got := summary(); got != " ready ready ready" {
			t.Errorf("at first:%s", got)
		}
		time.Sleep(time.Minute)
		if got := summary(); got != " ready 0.4 ready unresponsive" {
			t.Errorf("after a minute:%s", got)
		}
	})
}

// loadedAgents report the deployments of their input, and used bytes on every GPU.
type loadedAgents struct {
	agents
	used uint64
}

func (a *loadedAgents) Status(context.Context, *pb.StatusRequest) (*pb.StatusResponse, error) {
	return &pb.StatusResponse{Deployments: a.in.Deployments}, nil
}

func (a *loadedAgents) NodeUsage(context.Context, *pb.NodeRecord) (*pb.NodeUsage, error) {
	return &pb.NodeUsage{Devices: []*pb.DeviceUsage{{Name: "cuda:0", UsedBytes: a.used}}}, nil
}

func TestMemoryOfARemovedDeploymentGetsNoOtherOwner(t *testing.T) {
	cluster := &loadedAgents{agents: agents{in: newInput("a", "b")}, used: 16}
	cluster.in.deploy("wan", stage("a", 4))
	cluster.in.deploy("check", stage("a", 12), stage("b", 16))
	o := &observer{Config: Config{Control: cluster}, histories: map[string]history{}}
	var in Input
	expect := func(want string) {
		t.Helper()
		if err := o.refresh(t.Context(), &in); err != nil {
			t.Fatal(err)
		}
		m := Build(in).Machines
		if got := describe(m[0].Devices[1].Memory) + "; " + describe(m[1].Devices[1].Memory); got != want {
			t.Errorf("got %s, want %s", got, want)
		}
	}
	o.sampleAgents(t.Context(), time.Minute)
	expect("wan 4 (4 used), check 12 (12 used), reserve 2, free 6; check 16 (16 used), reserve 2, free 6")

	cluster.in = newInput("a", "b")
	cluster.in.deploy("wan", stage("a", 4))
	for range releaseSamples {
		expect("wan 4, reserve 2, free 18; reserve 2, free 22")
		o.sampleAgents(t.Context(), time.Minute)
	}
	expect("wan 16 (16 used), reserve 2, free 6; agent 16, reserve 2, free 6") // memory that is never freed stays visible
}

func TestMachineShowsWhetherItTakesJobs(t *testing.T) {
	for want, jobs := range map[string]*pb.DirectJobs{
		"no_comfyui": nil, "not_allowed": {HasCommand: true}, "accepted": {HasCommand: true, Clients: []string{"den"}},
	} {
		in := newInput("a")
		in.State.Nodes["a"].Value.DirectJobs = jobs
		if got := Build(in).Machines[0].DirectJobs; got != want {
			t.Errorf("got %s, want %s", got, want)
		}
	}
}
