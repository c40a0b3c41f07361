// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package endpoint

import (
	"errors"
	"math"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"github.com/distorch/distorch/model/graph"
	pb "github.com/distorch/distorch/proto/distorch/v1"
	"github.com/distorch/distorch/test/support/recordedtest"
)

var chain = recordedtest.Chain{File: strings.Repeat("a", 64), Rows: 4, Factor: 1}

// newRecordedStages is newStages with a recorded model.
func newRecordedStages(t *testing.T) (*Server, *stages) {
	t.Helper()
	s, w := newStages(t)
	w.mu.Lock()
	defer w.mu.Unlock()
	w.now.Recorded = chain.Table(t)
	w.now.Graph, w.now.Plan.Workload.Dims, w.now.Plan.Dtype = w.now.Recorded.Model(), nil, "f16"
	return s, w
}

// recordedForward returns a forward of a graph whose step inputs are all NaN, if they are read as
// float32. kept selects the content of its conditioning.
func (w *stages) recordedForward(s *Server, c recordedtest.Chain, step uint32, kept byte) *Forward {
	w.t.Helper()
	g, err := ParseGraph(c.JSON(w.t))
	if err != nil {
		w.t.Fatal(err)
	}
	f := &Forward{Client: "c", Deployment: "d", Run: "r", Step: step, Recording: &Recording{Graph: g, Kept: []int{1}}}
	bound, err := f.Recording.Bind(w.now)
	if err != nil {
		w.t.Fatal(err)
	}
	filled := func(l graph.Layout, b byte) []*pb.Tensor {
		v := l.Values[0]
		return []*pb.Tensor{{Name: v.Name, Dtype: "F32", Shape: v.Shape, Data: []byte(strings.Repeat(string([]byte{b}), int(v.Bytes)))}}
	}
	layout, _ := graph.StepLayout(bound.Program)
	f.Tensors, f.Conditioning = filled(layout, 0xff), s.Keep(filled(graph.ConditioningLayout(bound.Program), kept))
	return f
}

func TestRecordedRunsAreReusedAndBounded(t *testing.T) {
	synctest.Test(t, testRecordedRunsAreReusedAndBounded)
}

func testRecordedRunsAreReusedAndBounded(t *testing.T) {
	s, w := newRecordedStages(t)
	w.maxRuns = maxRecordedRuns // a further run would be refused, and announced again
	for step := range uint32(3) {
		if _, err := s.Ask(t.Context(), w.recordedForward(s, chain, step, 0)); err != nil {
			t.Fatal(err)
		}
	}
	w.until("one run with one conditioning", func() bool { return w.begun["a"] == 1 && w.put == 1 })
	const steps = 200
	for step := range uint32(steps) {
		other := chain
		other.Factor = 2 + float64(step)
		if a, err := s.Ask(t.Context(), w.recordedForward(s, other, 3+step, byte(step))); err != nil || a.Attempts != 1 {
			t.Fatalf("step %d: %v, %v", step, a, err)
		}
	}
	w.until("one announcement for each graph", func() bool { return w.begun["a"] == 1+steps })
}

func TestBindingFollowsTheTable(t *testing.T) {
	large := chain
	large.Rows = 4096
	g, err := ParseGraph(large.JSON(t))
	if err != nil {
		t.Fatal(err)
	}
	r, plan := &Recording{Graph: g}, &pb.Plan{Deployment: "d", Epoch: 1, Dtype: "f32"}
	if _, err := r.Bind(Deployment{Plan: plan, Recorded: large.Table(t)}); err != nil {
		t.Fatal(err)
	}
	if _, err := r.Bind(Deployment{Plan: plan, Recorded: chain.Table(t)}); !IsUnplaced(err) {
		t.Errorf("a smaller table in the same epoch: %v", err)
	}
}

func TestKeptInputsAreBoundedBySize(t *testing.T) {
	g, err := ParseGraph(chain.JSON(t))
	if err != nil {
		t.Fatal(err)
	}
	p := &pipeline{runs: map[string]*stageRun{}}
	const size = 100 << 20
	for i := range 100 {
		f := &Forward{Run: string(rune('a' + i/10)), Recording: &Recording{Graph: g}, Conditioning: string(rune('0' + i))}
		if _, err := p.ensureRun(f, size); err != nil {
			t.Fatal(err)
		}
		held := 0
		for _, st := range p.runs {
			held += len(st.digests)
		}
		if held == 0 || held*size > int(maxKeptBytes) {
			t.Fatalf("after %d forwards the first stage holds %d kept inputs of 100 MiB", i+1, held)
		}
	}
}

func TestRefusedGraphIsFinalAndBlamesNoNode(t *testing.T) {
	synctest.Test(t, testRefusedGraphIsFinalAndBlamesNoNode)
}

func testRefusedGraphIsFinalAndBlamesNoNode(t *testing.T) {
	s, w := newRecordedStages(t)
	w.onWrite = func(n int) error {
		if n == 1 {
			return fault{&pb.StageFault{Kind: pb.StageFault_REFUSED, Culprit: "n-a", Message: "index 9 is out of range"}}
		}
		return nil
	}
	_, err := s.Ask(t.Context(), w.recordedForward(s, chain, 0, 0))
	if _, retried := errors.AsType[*Fault](err); retried || Code(err) != codes.InvalidArgument || !strings.Contains(err.Error(), "index 9 is out of range") {
		t.Fatalf("the refused forward ended with %v", err)
	}
	if a, err := s.Ask(t.Context(), w.recordedForward(s, chain, 1, 0)); err != nil || a.Attempts != 1 {
		t.Fatalf("the next forward: %v, %v", a, err)
	}
	w.until("two writes and no report", func() bool { return w.writes == 2 && len(w.underSuspicion) == 0 })
}

func TestMeasuredTimesFollowAPipeline(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		s, w := newRecordedStages(t)
		w.onWrite = func(n int) error {
			time.Sleep(time.Duration(min(n, 3)) * 10 * time.Millisecond)
			return nil
		}
		for step := range uint32(8) {
			if _, err := s.Ask(t.Context(), w.recordedForward(s, chain, step, 0)); err != nil {
				t.Fatal(err)
			}
		}
		if got := s.MeasuredTimes(w.now.Plan)[0]; math.Abs(got.ForwardSeconds-0.03)+math.Abs(got.BusySeconds-0.21) > 1e-6 {
			t.Errorf("the times are %+v, want 0.03 s and 0.21 s", got)
		}
		if got := s.MeasuredTimes(planOf(2, "native/1/f32", "a")); got != nil {
			t.Errorf("another plan has the times %v", got)
		}
	})
}

func TestReplicaThatRefusesAGraphIsReported(t *testing.T) {
	synctest.Test(t, testReplicaThatRefusesAGraphIsReported)
}

func testReplicaThatRefusesAGraphIsReported(t *testing.T) {
	for _, isGraphAtFault := range []bool{false, true} {
		s, w := newRecordedStages(t)
		replica := planOf(1, "native/1/f32", "c").Stages[0]
		replica.Pipeline, replica.OnDemand = 1, true
		w.now.Plan.Stages = append(w.now.Plan.Stages, replica)
		w.onWrite = func(n int) error {
			if n == 1 || isGraphAtFault {
				return fault{&pb.StageFault{Kind: pb.StageFault_REFUSED, Message: "an operation is missing"}}
			}
			return nil
		}
		f := w.recordedForward(s, chain, 0, 0)
		f.Binding.Node = "c"
		a, err := s.Ask(t.Context(), f)
		if isGraphAtFault {
			if Code(err) != codes.InvalidArgument {
				t.Errorf("a graph that both refuse ended with %v", err)
			}
			w.until("two writes and no report", func() bool { return w.writes == 2 && len(w.underSuspicion) == 0 })
			continue
		}
		if err != nil || a.Pipeline != 0 {
			t.Fatalf("the forward that only the replica refuses: %v, %v", a, err)
		}
		w.until("a report of the replica", func() bool {
			return len(w.underSuspicion) == 1 && w.underSuspicion[0].Node == "n-c" && w.underSuspicion[0].Deployment == w.now.Plan.DeploymentId
		})
	}
}

func TestRecordedForwardMovesToTheNextPlan(t *testing.T) {
	synctest.Test(t, testRecordedForwardMovesToTheNextPlan)
}

func testRecordedForwardMovesToTheNextPlan(t *testing.T) {
	s, w := newRecordedStages(t)
	next := planOf(2, "native/1/f32", "a", "c")
	w.onWrite = func(n int) error {
		if n > 1 {
			return nil
		}
		w.kill("b")
		w.place(next, "")
		return errNothing
	}
	if a, err := s.Ask(t.Context(), w.recordedForward(s, chain, 0, 0)); err != nil || a.Plan.Epoch != 2 || a.Attempts != 2 {
		t.Fatalf("answer %v, %v", a, err)
	}
}

// Another coordinator sends a recording with BeginRun, and never ends its handles.
func TestRelayedRecording(t *testing.T) { synctest.Test(t, testRelayedRecording) }

func testRelayedRecording(t *testing.T) {
	s, w := newRecordedStages(t)
	begin := func(r *pb.Recording) (*pb.BeginRunResponse, error) {
		return s.BeginRun(t.Context(), &pb.BeginRunRequest{Deployment: "d", Name: "handed-on", HandedOn: true, Recording: r})
	}
	f := w.recordedForward(s, chain, 0, 0)
	for range 2 * maxRecordedRuns {
		run, err := begin(f.Recording.Proto())
		if err == nil {
			_, err = s.Forward(t.Context(), &pb.ForwardRequest{Run: run.Run, Conditioning: f.Conditioning, Tensors: f.Tensors})
		}
		if err != nil {
			t.Fatal(err)
		}
	}
	s.mu.Lock()
	handles := len(s.grpcRuns)
	s.mu.Unlock()
	if handles != maxRecordedRuns {
		t.Errorf("%d handles are kept, want %d", handles, maxRecordedRuns)
	}
	large := chain
	large.Rows = 4096
	_, err := begin(&pb.Recording{Graph: large.JSON(t)})
	if received := status.Convert(err).Err(); !IsUnplaced(received) {
		t.Errorf("a graph that is too large: %v", err)
	}
	if _, err := begin(nil); status.Code(err) != codes.InvalidArgument || !strings.Contains(err.Error(), "only ComfyUI can run") {
		t.Errorf("a run without a graph: %v", err)
	}
}

func TestOutOfMemoryKeepsItsCause(t *testing.T) {
	for name, c := range map[string]struct {
		text  string
		cause *pb.ErrorCause
		want  bool
	}{
		"by its code":  {"other words", &pb.ErrorCause{Code: pb.ErrorCause_OUT_OF_MEMORY}, true},
		"another code": {"device memory: full", &pb.ErrorCause{}, false},
	} {
		runVirtual(t, name, func(t *testing.T) {
			s, w := newRecordedStages(t)
			w.onWrite = func(int) error {
				return fault{&pb.StageFault{Kind: pb.StageFault_ENGINE, Culprit: "n-a", Message: c.text, Cause: c.cause}}
			}
			_, err := s.Ask(t.Context(), w.recordedForward(s, chain, 0, 0))
			relayed := (&statusError{Code(err), err}).GRPCStatus().Err()
			if IsOutOfMemory(err) != c.want || IsOutOfMemory(relayed) != c.want {
				t.Errorf("%v: out of memory is not %v", err, c.want)
			}
		})
	}
}
