// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package serve

import (
	"strings"
	"testing"
	"time"

	"github.com/distorch/distorch/model/graph"
	"github.com/distorch/distorch/model/tensor"
	pb "github.com/distorch/distorch/proto/distorch/v1"
	"github.com/distorch/distorch/test/support/recordedtest"
)

func TestIdle(t *testing.T) {
	var s Server
	idle, changed := s.Idle()
	if !idle {
		t.Fatal("nothing is open and it is not idle")
	}
	release := s.Occupy()
	select {
	case <-changed:
	default:
		t.Error("nobody was told of a run that began")
	}
	idle, changed = s.Idle()
	if idle {
		t.Error("idle with a run open")
	}
	release()
	select {
	case <-changed:
	default:
		t.Error("nobody was told of a run that ended")
	}
	if idle, _ = s.Idle(); !idle {
		t.Error("not idle when all has ended")
	}
}

func TestWorking(t *testing.T) {
	var s Server
	if working, _ := s.Working(); working {
		t.Fatal("nothing has begun and it works")
	}
	a, b := s.usage.work(nil), s.Occupy()
	working, rested := s.Working()
	if !working {
		t.Fatal("two things have begun and it does not work")
	}
	a()
	select {
	case <-rested:
		t.Error("it rests while one goes on")
	default:
	}
	b()
	select {
	case <-rested:
	default:
		t.Error("nobody was told that it rests")
	}
	if working, _ := s.Working(); working {
		t.Error("it works when all has ended")
	}
}

// A computation is alone if no other was running when it began, and none began before it ended.
func TestAlone(t *testing.T) {
	var u usage
	if a := u.work(nil); !a() {
		t.Error("one computation is not alone")
	}
	a := u.work(nil)
	b := u.work(nil)
	if b() || a() {
		t.Error("two at a time are alone")
	}
	a = u.work(nil)
	b = u.work(nil)
	b()
	c := u.work(nil)
	if a() || c() {
		t.Error("one that met two others is alone, or a later one")
	}
	if a := u.work(nil); !a() {
		t.Error("nothing is left and it is not alone")
	}
}

// A member's forward is compared with the forecast for its planned share, but only if it had the
// device to itself and spent all of its time computing.
func TestMemberForwardsCalibrate(t *testing.T) {
	program := &graph.Program{Dims: graph.Dims{"tokens": 8}}
	for name, c := range map[string]struct {
		member *pb.Member
		ran    *graph.Program
		beside bool
		taught time.Duration
	}{
		"twice its share":           {member: &pb.Member{BusySeconds: 1}, ran: program, taught: time.Second},
		"beside another forward":    {member: &pb.Member{BusySeconds: 1}, ran: program, beside: true},
		"of another size":           {member: &pb.Member{BusySeconds: 1}, ran: &graph.Program{Dims: graph.Dims{"tokens": 4}}},
		"with blocks that stream":   {member: &pb.Member{BusySeconds: 1, Tiers: []*pb.BlockTier{{}}}, ran: program},
		"with blocks to expand":     {member: &pb.Member{BusySeconds: 1, Stored: true}, ran: program},
		"by a plan that lacks that": {member: &pb.Member{}, ran: program},
	} {
		var got Forward
		s := &Server{cfg: Config{Taught: func(f Forward) { got = f }}}
		release := s.Open() // an open run is not a computation
		end := s.Work(nil)
		if c.beside {
			s.Work(nil)(nil)
		}
		plan := &pb.Plan{Stages: []*pb.Stage{{Members: []*pb.Member{{}, c.member}}}}
		end(&Part{Plan: plan, Member: 1, Ran: c.ran, Placed: program, Compute: 2 * time.Second, Share: 2})
		release()
		if got.Compute != c.taught || c.taught > 0 && got.Member != c.member {
			t.Errorf("%s: taught %v of %v, want %v", name, got.Compute, got.Member, c.taught)
		}
	}
}

// The tensor-parallel GPUs of one node are timed together, so the time calibrates none of them.
func TestTensorParallelForwardsDoNotCalibrate(t *testing.T) {
	for ranks, want := range map[int]bool{0: true, 2: false} {
		taught, program := false, &graph.Program{}
		s := &Server{cfg: Config{Taught: func(Forward) { taught = true }}}
		s.report(&Part{Plan: &pb.Plan{Stages: []*pb.Stage{{Ranks: make([]*pb.Rank, ranks)}}}, Ran: program, Placed: program, Compute: time.Second, Share: 1}, 1)
		if taught != want {
			t.Errorf("%d ranks: taught %v", ranks, taught)
		}
	}
}

// The forecast of a block table is for its largest graph, so a smaller graph cannot calibrate the device.
func TestOnlyTheForecastRecordedGraphCalibrates(t *testing.T) {
	program := func(rows int) *graph.Program {
		p, err := graph.Specialise(recordedtest.Chain{File: strings.Repeat("a", 64), Rows: rows}.Table(t).Model(), nil, tensor.F32)
		if err != nil {
			t.Fatal(err)
		}
		return p
	}
	for rows, want := range map[int]bool{64: true, 32: false} {
		if got := isForecastRequest(program(rows), program(64)); got != want {
			t.Errorf("%d of 64 rows: %v", rows, got)
		}
	}
}
