// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package serve

import (
	"context"
	"errors"
	"log/slog"
	"slices"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/distorch/distorch/agent/stagecore"
	"github.com/distorch/distorch/model/tensor"
	pb "github.com/distorch/distorch/proto/distorch/v1"
	"github.com/distorch/distorch/transport"
)

// oneStageDevice is a device with enough memory for only one stage.
type oneStageDevice struct {
	mu    sync.Mutex
	has   string
	moves []string
}

// fakeStage is a stage that computes on a oneStageDevice.
type fakeStage struct {
	*oneStageDevice
	name string
	fail error
}

func (l *fakeStage) Yield(context.Context) error {
	l.mu.Lock()
	defer l.mu.Unlock()
	if l.has == l.name {
		l.has = ""
		l.moves = append(l.moves, "-"+l.name)
	}
	return l.fail
}

func (l *fakeStage) Resume(context.Context, tensor.Bytes) (time.Duration, error) {
	l.mu.Lock()
	defer l.mu.Unlock()
	switch l.has {
	case l.name:
		return 0, nil
	case "":
		l.has = l.name
		l.moves = append(l.moves, "+"+l.name)
		return time.Second, nil
	}
	return 0, errors.New(l.has + " has the device")
}

// newTestPair returns both models of a pair on one device. The first model has the device.
func newTestPair(byTurns bool) (p *pair, high, low *pairStage, at *oneStageDevice) {
	at = &oneStageDevice{has: "high"}
	high = &pairStage{Switchable: &fakeStage{oneStageDevice: at, name: "high"}, deployment: "h", first: true}
	low = &pairStage{Switchable: &fakeStage{oneStageDevice: at, name: "low"}, deployment: "l", byTurns: byTurns}
	return &pair{stages: []*pairStage{high, low}}, high, low, at
}

// Concurrent forwards of the two models never have the device at the same time.
func TestOneModelAtATime(t *testing.T) {
	p, high, low, at := newTestPair(true)
	var wg sync.WaitGroup
	for i := range 40 {
		x := []*pairStage{high, low}[i%2]
		wg.Go(func() {
			end, _, err := p.take(t.Context(), x, 0)
			if err != nil {
				t.Error(err)
				return
			}
			defer end()
			if name := x.Switchable.(*fakeStage).name; at.has != name {
				t.Errorf("%s computes where %s is", name, at.has)
			}
		})
	}
	wg.Wait()
}

// If both models fit, neither waits for the other and no weights move.
func TestBothModelsFit(t *testing.T) {
	p, high, low, at := newTestPair(false)
	low.Switchable = &fakeStage{oneStageDevice: &oneStageDevice{has: "low"}, name: "low"}
	a, _, errA := p.take(t.Context(), high, 0)
	b, _, errB := p.take(t.Context(), low, 0)
	if errA != nil || errB != nil || len(at.moves) > 0 {
		t.Fatalf("%v, %v, moved %v", errA, errB, at.moves)
	}
	a()
	b()
}

// When no run is open, the model that starts the next image gets the device back.
func TestFirstModelComesBack(t *testing.T) {
	p, _, low, at := newTestPair(true)
	p.count(1)
	end, took, err := p.take(t.Context(), low, 0)
	if err != nil || took == 0 {
		t.Fatalf("took %v: %v", took, err)
	}
	end()
	p.restoreFirst(t.Context(), 0)
	if at.has != "low" {
		t.Error("the device was taken from an open run")
	}
	if p.count(-1) {
		p.restoreFirst(t.Context(), 0)
	}
	if want := []string{"-high", "+low", "-low", "+high"}; !slices.Equal(at.moves, want) {
		t.Errorf("moved %v, want %v", at.moves, want)
	}
}

func TestTurnsThatFail(t *testing.T) {
	p, high, low, _ := newTestPair(true)
	high.Switchable.(*fakeStage).fail = errors.New("the driver is gone")
	if _, _, err := p.take(t.Context(), low, 0); err == nil || !strings.Contains(err.Error(), "the driver is gone") {
		t.Errorf("error %v", err)
	}
	high.Switchable.(*fakeStage).fail = nil
	end, _, err := p.take(t.Context(), low, 0)
	if err != nil {
		t.Fatalf("the failure left the turn taken: %v", err)
	}
	end()
	p.leave(low)
	if _, _, err := p.take(t.Context(), low, 0); !errors.Is(err, errGone) {
		t.Errorf("a stage that is being freed took the device: %v", err)
	}
}

// A loading stage has the device until it has loaded. Then the first model gets it back.
func TestLoadingTakesATurn(t *testing.T) {
	s := &Server{pairs: map[[2]string]*pair{}, lender: newLender(Lending{}, "", nil, nil)}
	end, err := s.Turn(t.Context(), &pb.Plan{}, "gpu")
	if err != nil {
		t.Fatal(err)
	}
	end()
	p, high, low, at := newTestPair(true)
	p.stages = []*pairStage{high}
	s.pairs[[2]string{"wan", "gpu"}] = p
	end, err = s.Turn(t.Context(), &pb.Plan{Pair: "wan", DeploymentId: "l", ByTurns: true}, "gpu")
	if err != nil || at.has != "" {
		t.Fatalf("%q has the device: %v", at.has, err)
	}
	if p.turn.TryRLock() {
		t.Error("a forward may begin while a stage is loaded")
	}
	at.has = "low"
	p.join(low)
	end()
	if at.has != "high" {
		t.Errorf("%s has the device", at.has)
	}
	low.byTurns = false
	if end, err = s.Turn(t.Context(), &pb.Plan{Pair: "wan", DeploymentId: "l"}, "gpu"); err != nil || !p.turn.TryRLock() {
		t.Fatalf("with room for both a forward waits for a stage that is loaded: %v", err)
	}
	p.turn.RUnlock()
	end()
	p.leave(low)
	high.byTurns = true // as after a restart: it was placed in the other model's memory, and loaded first
	if end, err = s.Turn(t.Context(), &pb.Plan{Pair: "wan", DeploymentId: "l"}, "gpu"); err != nil || at.has != "" {
		t.Fatalf("%q has the device that the other model is loaded to: %v", at.has, err)
	}
	end()
}

// listener is a fake of an endpoint's stream.
type listener struct {
	pb.StageService_DriveServer
	hear func(string)
}

func (l listener) Send(e *pb.StageEvent) error {
	l.hear("endpoint: " + e.GetFault().GetMessage())
	return nil
}

// If a stage cannot get its device, the endpoint gets the error before the agent does, because the
// agent may free the stage and end the session.
func TestFaultOfATurn(t *testing.T) {
	h := &Hosted{slots: []*slot{{}}, jobs: make(chan *job, 1), core: stagecore.New(1, 1), runs: map[uint64]*run{1: {number: 1}}}
	h.driver = &driver{ctx: t.Context(), runs: map[[16]byte]*run{{}: h.runs[1]}}
	h.runs[1].driver = h.driver
	var heard []string
	hear := func(s string) { heard = append(heard, s) }
	p, high, low, _ := newTestPair(true)
	high.Switchable.(*fakeStage).fail = errors.New("the driver is gone")
	h.key.stage, h.previous = 1, "a"
	h.plan = &pb.Plan{Stages: []*pb.Stage{{}, {}}}
	h.server = &Server{log: slog.New(slog.DiscardHandler), lender: newLender(Lending{}, "", nil, nil)}
	h.turns = &Turns{server: h.server, plan: h.plan, pair: p, stage: low}
	h.server.cfg.Hello, h.server.cfg.Failed = &pb.Hello{}, func(_ string, err error) { hear("agent: " + err.Error()) }
	h.driver.hosted, h.driver.stream = h, listener{hear: hear}
	h.step(stagecore.Begin{Run: 1})
	h.step(stagecore.Frame{Sequence: 1})
	h.arrived(h.slots[0], transport.Immediate{Sequence: 1})
	if h.forward(<-h.jobs) {
		t.Fatal("it was computed")
	}
	const why = "the other model of the pair cannot release the device: the driver is gone"
	if want := []string{"endpoint: " + why, "agent: " + why}; !slices.Equal(heard, want) {
		t.Errorf("heard %q, want %q", heard, want)
	}
}
