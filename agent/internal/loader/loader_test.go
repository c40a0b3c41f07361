// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package loader

import (
	"context"
	"errors"
	"fmt"
	"log/slog"
	"slices"
	"strings"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"github.com/distorch/distorch/agent/engine"
	pb "github.com/distorch/distorch/proto/distorch/v1"
	"github.com/distorch/distorch/store"
)

// shelf has room for two plans; it writes down what happens.
type shelf struct {
	*Reconciler
	room   int
	stuck  map[string]bool // loads that go on until they are given up
	broken error           // of every load
	events []string
	stop   func()
}

type freed func()

func (f freed) Close() { f() }

func newShelf(t *testing.T) *shelf {
	d := &shelf{Reconciler: New(Config{Failure: func(error) *pb.Observed { return &pb.Observed{State: pb.Observed_FAILED} }}), room: 2, stuck: map[string]bool{}}
	d.NodeID, d.Incarnation, d.Log = "a", "i", slog.New(slog.DiscardHandler)
	name := func(p *pb.Plan) string { return fmt.Sprintf("%s@%d", p.Deployment, p.Epoch) }
	d.Load = func(ctx context.Context, h *Deployment) error {
		if d.broken != nil {
			return d.broken
		}
		if d.room == 0 {
			return fmt.Errorf("load: %w", engine.ErrNoMemory)
		}
		d.room--
		h.Stages = append(h.Stages, freed(func() {
			d.room++
			d.note("free", name(h.Plan))
		}))
		if d.stuck[h.Plan.Deployment] {
			d.note("stuck", name(h.Plan))
			<-ctx.Done()
			return context.Cause(ctx)
		}
		return nil
	}
	d.Report = func(_ context.Context, p *pb.Plan, o *pb.Observed) {
		d.note(strings.ToLower(o.State.String()), name(p))
	}
	d.Withdraw = func(_ context.Context, deployment string) { d.note("forget", deployment) }
	ctx, cancel := context.WithCancel(t.Context())
	ended := make(chan struct{})
	go func() {
		defer close(ended)
		d.Run(ctx)
	}()
	d.stop = func() { cancel(); <-ended }
	return d
}

func (d *shelf) note(what, which string) { d.events = append(d.events, what+" "+which) }

// plan is one of this process, or of another one.
func plan(name string, epoch uint64, mine bool) store.Entry[*pb.Plan] {
	p := &pb.Plan{Deployment: name, DeploymentId: fmt.Sprintf("%s, deployed the %d. time", name, epoch), Epoch: epoch, Stages: []*pb.Stage{{Node: "a", Incarnation: "i"}}}
	if !mine {
		p.Stages[0].Incarnation = "later"
	}
	return store.Entry[*pb.Plan]{Value: p}
}

// is waits until nothing happens any more and compares what did.
func (d *shelf) is(t *testing.T, want ...string) {
	t.Helper()
	synctest.Wait()
	if !slices.Equal(d.events, want) {
		t.Errorf("it did %q, want %q", d.events, want)
	}
	d.events = nil
}

func (d *shelf) put(e ...store.Entry[*pb.Plan]) { d.Update(store.Change[*pb.Plan]{Entries: e}) }

func (d *shelf) remove(name string) {
	d.Update(store.Change[*pb.Plan]{Deleted: []string{"/distorch/deployments/" + name + "/plan"}})
}

func TestFollowerFreesBeforeItLoads(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		d := newShelf(t)
		d.put(plan("b", 1, true), plan("a", 1, true), plan("z", 1, false))
		d.is(t, "ready a@1", "ready b@1")
		d.put(plan("c", 1, true))
		d.is(t, "failed c@1")
		d.put(plan("a", 2, true)) // there was no room beside the old one
		d.is(t, "free a@1", "ready a@2", "failed c@1")
		d.put(plan("b", 2, false))
		d.is(t, "free b@1", "forget b", "ready c@1")
		d.remove("a")
		d.is(t, "free a@2", "forget a")
		d.Update(store.Change[*pb.Plan]{Reset: true, Entries: []store.Entry[*pb.Plan]{plan("c", 1, true)}})
		d.is(t)
		d.stop()
		d.is(t, "free c@1")
	})
}

// A load of minutes ends when its plan does, and only then.
func TestFollowerGivesUpALoad(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		d := newShelf(t)
		d.stuck["a"] = true
		d.put(plan("a", 1, true), plan("b", 1, true))
		d.put(plan("a", 1, true)) // the same, read again
		d.is(t, "stuck a@1")
		d.put(plan("a", 2, true))
		d.is(t, "free a@1", "forget a", "ready b@1", "stuck a@2")
		d.remove("a")
		d.is(t, "free a@2", "forget a")
		d.put(plan("a", 3, true))
		d.is(t, "stuck a@3")
		d.stop()
		d.is(t, "free a@3", "free b@1")
		if d.room != 2 || d.loading != nil {
			t.Errorf("room for %d is left, %v is being loaded", d.room, d.loading)
		}
	})
}

// A node that is cut off from the cluster's state while it loads has not failed.
func TestFollowerWaitsForTheState(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		d := newShelf(t)
		var cut atomic.Bool
		load := d.Load
		d.Load = func(ctx context.Context, h *Deployment) error {
			if err := load(ctx, h); err != nil || !cut.Load() {
				return err
			}
			return fmt.Errorf("graph of a: %w", store.ErrUnavailable)
		}
		cut.Store(true)
		d.put(plan("a", 1, true))
		d.is(t, "free a@1")
		d.put(plan("a", 2, true)) // it waits no longer than its plan is wanted
		d.is(t, "forget a", "free a@2")
		cut.Store(false)
		<-time.After(storeRetryInterval)
		d.is(t, "ready a@2")
		d.stop()
	})
}

// Where the next plan is of the same deployment, what is held stays until its
// load, which takes over what it can; the rest is freed after it.
func TestFollowerHandsOver(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		d := newShelf(t)
		next := func(name string, epoch uint64) store.Entry[*pb.Plan] {
			e := plan(name, epoch, true)
			e.Value.DeploymentId = "the same"
			return e
		}
		d.put(next("a", 1))
		d.is(t, "ready a@1")
		d.put(next("a", 2))
		d.is(t, "free a@1", "ready a@2")
		d.stuck["a"] = true
		d.put(next("a", 3))
		d.is(t, "stuck a@3") // a@2 is the load's
		d.stuck["a"] = false
		d.put(next("a", 4))
		d.is(t, "free a@2", "free a@3", "forget a", "ready a@4")
		other := next("a", 5)
		other.Value.Model = "another"
		d.put(other)
		d.is(t, "free a@4", "ready a@5")
		corrected := next("a", 6)
		corrected.Value.Model, corrected.Value.Graph = "another", "corrected"
		d.room = 0 // the stages of the former graph make some
		d.put(corrected)
		d.is(t, "free a@5", "ready a@6")
		d.stop()
		d.is(t, "free a@6")
	})
}

func TestFollowerSkipsWhatItNeverLoaded(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		d := newShelf(t)
		d.stuck["a"] = true
		d.put(plan("a", 1, true), plan("b", 1, true))
		d.is(t, "stuck a@1")
		d.remove("b")
		d.remove("a")
		d.is(t, "free a@1", "forget a")
		d.stop()
	})
}

// driven is a stage that an endpoint may hold on to.
type driven struct {
	freed
	busy *atomic.Bool
}

func (d driven) Driven() bool { return d.busy.Load() }

// A plan that was loaded beside another takes its place without being loaded again; what was
// there goes on for as long as somebody drives it, or until others need its room.
func TestFollowerLoadsBeside(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		d := newShelf(t)
		busy := &atomic.Bool{}
		busy.Store(true)
		load := d.Load
		d.Load = func(ctx context.Context, h *Deployment) error {
			err := load(ctx, h)
			for i, s := range h.Stages {
				h.Stages[i] = driven{freed: s.(freed), busy: busy}
			}
			return err
		}
		next := func(epoch uint64, beside bool) store.Entry[*pb.Plan] {
			e := plan("a", epoch, true)
			e.Value.DeploymentId, e.Value.Beside, e.Value.Relieves = "one", beside, 0
			if !beside {
				e.Value.Relieves = epoch - 1
			}
			return e
		}
		replace := func(epoch uint64) {
			d.Update(store.Change[*pb.Plan]{Entries: []store.Entry[*pb.Plan]{next(epoch, false)}, Deleted: []string{"/distorch/deployments/a/next"}})
		}
		d.put(next(1, false), next(2, true))
		d.is(t, "ready a@1", "ready a@2")
		replace(2)
		d.is(t, "ready a@2", "forget a~next")
		<-time.After(2 * drainInterval) // of the bubble
		d.is(t)
		busy.Store(false)
		<-time.After(2 * drainInterval)
		d.is(t, "free a@1")
		d.put(next(3, true))
		d.is(t, "ready a@3")
		busy.Store(true)
		replace(3)
		d.broken = errors.New("its file was changed")
		d.put(plan("c", 1, true)) // more room would not help
		d.is(t, "ready a@3", "forget a~next", "failed c@1")
		d.broken = nil
		d.remove("c")
		told := 0
		d.Reconciler.OnFreed = func(context.Context) { told++ }
		d.put(plan("b", 1, true)) // has no room beside both
		d.is(t, "forget c", "free a@2", "ready b@1")
		if told != 1 {
			t.Errorf("it was told %d times that there is room", told)
		}
		away := next(4, false) // to other nodes
		away.Value.Stages[0].Node, away.Value.Relieves = "b", 3
		d.put(away)
		d.is(t, "forget a")
		busy.Store(false)
		<-time.After(2 * drainInterval)
		d.is(t, "free a@3")
		d.put(next(5, false), next(6, true))
		d.is(t, "ready a@5", "failed a@6")
		d.Update(store.Change[*pb.Plan]{Deleted: []string{"/distorch/deployments/a/next"}})
		d.is(t, "forget a~next")
		d.stop()
	})
}

// What is loaded once more after a failure has each of its stages once.
func TestHeldLoadsAgain(t *testing.T) {
	closed := 0
	h := &Deployment{Stages: []Stage{freed(func() { closed++ })}, Seats: []store.Seat{{Index: 3}}}
	h.close()
	if closed != 1 || len(h.Stages) != 0 || len(h.Seats) != 0 {
		t.Errorf("closed %d times, %d stages of %v are left", closed, len(h.Stages), h.Seats)
	}
}

// A plan that is no successor is freed before the next one loads, so the weights never exist twice.
func TestSuccessorsOfRecordedPlans(t *testing.T) {
	f := New(Config{NodeID: "n"})
	plan := func(graph string, recorded *pb.RecordedModel) *pb.Plan {
		return &pb.Plan{DeploymentId: "d", Model: "m", Graph: graph, Recorded: recorded, Stages: []*pb.Stage{{Node: "n"}}}
	}
	recorded, larger, handWritten := plan("a", &pb.RecordedModel{}), plan("b", &pb.RecordedModel{}), plan("a", nil)
	if !f.isSuccessor(larger, recorded) {
		t.Error("a larger block table does not take over the weights")
	}
	if f.isSuccessor(recorded, handWritten) || f.isSuccessor(handWritten, recorded) || f.isSuccessor(plan("b", nil), handWritten) {
		t.Error("a plan takes over weights that are packed for another graph")
	}
}

func TestReplicaKeepsLoadingWhileItsPlanIsEvictedAndResumed(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		d := newShelf(t)
		defer d.stop()
		first, replica := &pb.Stage{Node: "b"}, &pb.Stage{Node: "a", Incarnation: "i", Pipeline: 1, OnDemand: true}
		put := func(epoch uint64, e *pb.Eviction, stages ...*pb.Stage) {
			d.put(store.Entry[*pb.Plan]{Value: &pb.Plan{Deployment: "m", Epoch: epoch, Eviction: e, Stages: stages}})
		}
		d.stuck["m"] = true
		put(1, nil, first, replica)
		d.is(t, "stuck m@1")
		put(2, &pb.Eviction{InRam: &pb.Plan{Deployment: "m", Epoch: 1, Stages: []*pb.Stage{first}}, Replicas: []*pb.Stage{replica}})
		put(3, nil, first, replica)
		d.is(t)
		put(3, nil, first)
		d.is(t, "free m@1", "forget m")
	})
}

func TestPromptDoesNotWaitForTheLoadOfAReplica(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		d := newShelf(t)
		defer d.stop()
		load := d.Load
		d.room, d.Load = 4, func(ctx context.Context, h *Deployment) error {
			d.stuck["m"] = NameOf(h.Plan) == "m~cuda:1"
			return load(ctx, h)
		}
		put := func(epoch uint64) {
			d.put(store.Entry[*pb.Plan]{Value: &pb.Plan{Deployment: "m", Epoch: epoch, Stages: []*pb.Stage{
				{Node: "a", Incarnation: "i", Device: "cuda:0"},
				{Node: "a", Incarnation: "i", Device: "cuda:1", Pipeline: 1, OnDemand: true, ReportedAs: "m~cuda:1"},
			}}})
		}
		put(1)
		d.is(t, "ready m@1", "stuck m@1")
		d.put(plan("elsewhere", 1, false))
		d.is(t)
		d.put(plan("vae", 1, true))
		d.is(t, "free m@1", "forget m~cuda:1", "ready vae@1", "stuck m@1")
		put(2)
		d.is(t, "free m@1", "forget m~cuda:1", "free m@1", "ready m@2", "stuck m@2")
		put(3)
		d.is(t) // the third load is not cancelled
	})
}
