// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package endpoint

import (
	"context"
	"errors"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"github.com/distorch/distorch/coordinator/runcore"
	pb "github.com/distorch/distorch/proto/distorch/v1"
)

func must(t testing.TB, s *Server, f *Forward) *Answer {
	t.Helper()
	ctx, cancel := context.WithTimeout(t.Context(), waitLimit)
	defer cancel()
	a, err := s.Ask(ctx, f)
	if err != nil {
		t.Fatal(err)
	}
	return a
}

// TestRunIsAnnouncedOnce: stages are told of a run and its conditioning once, whatever
// the number of steps, and of each size.
func TestRunIsAnnouncedOnce(t *testing.T) { synctest.Test(t, testRunIsAnnouncedOnce) }

func testRunIsAnnouncedOnce(t *testing.T) {
	s, w := newStages(t)
	for step := range uint32(3) {
		a := must(t, s, w.forward(s, "r", step))
		if string(a.Out) != string(floats("x", 1, 4, 8, 8).Data) || a.Attempts != 1 || len(a.Stages) != 2 || a.Class != "native/1/f32" {
			t.Errorf("step %d: %d bytes, %d attempts, stages %v, class %s", step, len(a.Out), a.Attempts, a.Stages, a.Class)
		}
	}
	small := w.forward(s, "r", 3)
	small.Dims = map[string]int64{"width": 32, "height": 64, "text_tokens": 5, "batch": 1}
	small.Tensors[0] = floats("x", 1, 4, 8, 4)
	must(t, s, small)
	if w.begun["a"] != 2 || w.begun["b"] != 2 || w.put != 2 {
		t.Errorf("begun %v, %d conditionings", w.begun, w.put)
	}
	if !s.End("c", "r") || s.End("c", "r") || s.End("other", "r") {
		t.Error("a run ends once, and by its client")
	}
}

// TestLostStage: a forward whose stage is lost is repeated on the next plan, and the
// numerics sentence says what that changed, until the run ends.
func TestLostStage(t *testing.T) {
	for name, c := range map[string]struct {
		class, content, graph, want string
	}{
		"the same class":      {"native/1/f32", "x", "g", "equals one device (native/1)"},
		"another class":       {"torch/2.9/cpu/f32", "x", "g", "changed at step 8 (native/1/f32 → torch/2.9/cpu/f32, blocks 0-7, node b lost)"},
		"another graph":       {"native/1/f32", "x", "h", "changed at step 8 (the graph of m was corrected)"},
		"another file":        {"native/1/f32", "y", "g", "changed at step 8 (the file of m holds something else than before)"},
		"a file not read yet": {"native/1/f32", "", "g", "changed at step 8 if the file of m holds something else than before, which is not known yet"},
	} {
		runVirtual(t, name, func(t *testing.T) {
			s, w := newStages(t)
			w.now.Plan.Content, w.now.Plan.Graph = "x", "g"
			next := planOf(2, c.class, "a", "c")
			next.Content, next.Graph, next.ModelName = c.content, c.graph, "m"
			if a := must(t, s, w.forward(s, "r", 6)); a.Numerics != "equals one device (native/1)" || a.Plan.Epoch != 1 {
				t.Errorf("before: %s", a.Numerics)
			}
			w.onWrite = func(n int) error {
				if n != 2 {
					return nil
				}
				go func() {
					w.kill("b")
					w.until("b to be blamed", func() bool { return len(w.underSuspicion) > 0 })
					w.place(next, "node b lost, loading 1.2 GB on c")
					w.place(next, "")
				}()
				return errNothing
			}
			a := must(t, s, w.forward(s, "r", 7))
			if a.Numerics != c.want || a.Plan.Epoch != 2 || a.Attempts != 2 || a.Class != "native/1/f32" {
				t.Errorf("repeated: %s, epoch %d, %d attempts, class %s", a.Numerics, a.Plan.Epoch, a.Attempts, a.Class)
			}
			if b := w.underSuspicion[0]; b.Node != "n-b" || b.Peer != "" || b.Incarnation == "" {
				t.Errorf("blamed %+v", b)
			}
			if a := must(t, s, w.forward(s, "r", 8)); a.Numerics != c.want || a.Attempts != 1 {
				t.Errorf("afterwards: %s, %d attempts", a.Numerics, a.Attempts)
			}
			if a := must(t, s, w.forward(s, "next", 0)); a.Numerics != next.Numerics {
				t.Errorf("the next run: %s", a.Numerics)
			}
		})
	}
}

// TestSameNumerics: a run that may not change waits for a plan of its class, also at an
// endpoint that has not seen it before.
func TestSameNumerics(t *testing.T) { synctest.Test(t, testSameNumerics) }

func testSameNumerics(t *testing.T) {
	s, w := newStages(t)
	f := w.forward(s, "r", 1)
	f.SameNumerics, f.Class = true, "torch/2.9/cpu/f32"
	done := make(chan *Answer, 1)
	go func() { done <- must(t, s, f) }()
	must(t, s, w.forward(s, "other", 0))
	select {
	case a := <-done:
		t.Fatalf("answered with %s", a.Plan.Stages[0].NumericsClass)
	default:
	}
	w.place(planOf(2, "torch/2.9/cpu/f32", "a"), "")
	if a := <-done; a.Plan.Epoch != 2 {
		t.Errorf("answered by epoch %d", a.Plan.Epoch)
	}
}

// TestRepeats: which errors are worth another attempt.
func TestRepeats(t *testing.T) {
	engine := func() error {
		return fault{&pb.StageFault{Kind: pb.StageFault_ENGINE, Culprit: "n-b", Message: "out of memory"}}
	}
	missing := fault{&pb.StageFault{Kind: pb.StageFault_CONDITIONING_MISSING, Culprit: "n-a", Message: "conditioning is not here"}}
	unreached := fault{&pb.StageFault{Kind: pb.StageFault_PEER_UNREACHABLE, Culprit: "n-b", Message: "cannot be reached"}}
	for name, c := range map[string]struct {
		errs   []error // of the first frames
		failed string
		writes int
	}{
		"conditioning that is gone": {[]error{missing}, "", 2},
		"an engine once":            {[]error{engine()}, "", 2},
		"an engine always":          {[]error{engine(), engine(), engine()}, "deployment d: stage 1 on node b (blocks 4-7): out of memory", 3},
		"a link that broke":         {[]error{unreached}, "", 2},
	} {
		runVirtual(t, name, func(t *testing.T) {
			s, w := newStages(t)
			w.onWrite = func(n int) error {
				if n <= len(c.errs) {
					return c.errs[n-1]
				}
				return nil
			}
			a, err := s.Ask(t.Context(), w.forward(s, "r", 0))
			switch {
			case c.failed == "" && (err != nil || a.Attempts != c.writes):
				t.Errorf("%v, %+v", err, a)
			case c.failed != "" && (err == nil || err.Error() != c.failed || Code(err) != codes.Unavailable || !IsFinal(status.Convert(toStatus(err)).Err())):
				t.Errorf("ended with %v", err)
			}
			if w.writes != c.writes {
				t.Errorf("%d frames", w.writes)
			}
			if suspected := len(w.underSuspicion) > 0 && w.underSuspicion[0] == (Blame{Node: "n-a", Peer: "n-b"}); suspected != errors.Is(c.errs[0], unreached) {
				t.Errorf("blamed %v", w.underSuspicion)
			}
		})
	}
}

// TestPatience: a caller that gives up learns what it waited for; nothing is refused
// that has begun.
func TestPatience(t *testing.T) { synctest.Test(t, testPatience) }

func testPatience(t *testing.T) {
	s, w := newStages(t)
	must(t, s, w.forward(s, "r", 0))
	none := &pb.Plan{Deployment: "d", DeploymentId: w.now.Plan.DeploymentId, Epoch: 2, Infeasible: "needs 2 GB more on c"}
	w.kill("b")
	w.place(none, none.Infeasible)
	ctx, cancel := context.WithTimeout(t.Context(), 300*time.Millisecond)
	defer cancel()
	_, err := s.Ask(ctx, w.forward(s, "r", 1))
	if _, ok := errors.AsType[*WaitedError](err); !ok || Code(err) != codes.DeadlineExceeded || !strings.Contains(err.Error(), "needs 2 GB more on c") {
		t.Errorf("a run that has begun: %v", err)
	}
	if _, err := s.Ask(t.Context(), w.forward(s, "fresh", 0)); Code(err) != codes.Unavailable || !strings.Contains(err.Error(), "deployment d is not ready: needs 2 GB more on c") {
		t.Errorf("one that has not: %v", err)
	}
	if _, err := s.Ask(t.Context(), &Forward{Deployment: "d", Run: "r", Conditioning: "x"}); Code(err) != codes.FailedPrecondition {
		t.Errorf("without conditioning: %v", err)
	}
}

// TestCutOff: a coordinator that hears nobody sends on who can ask another one; others wait.
func TestCutOff(t *testing.T) { synctest.Test(t, testCutOff) }

func testCutOff(t *testing.T) {
	s, w := newStages(t, func(c *Config) { c.CutOff = func() bool { return true } })
	must(t, s, w.forward(s, "r", 0))
	w.mu.Lock()
	for _, node := range []string{"a", "b"} {
		w.frozen[node], w.dead[node] = true, errors.New("no answer")
	}
	w.onWrite = func(int) error { return errNothing }
	w.mu.Unlock()
	ctx, cancel := context.WithCancel(t.Context())
	defer cancel()
	stays := make(chan error, 1)
	go func() {
		_, err := s.Ask(ctx, w.forward(s, "stays", 0))
		stays <- err
	}()
	f := w.forward(s, "r", 1)
	f.Moves = true
	if _, err := s.Ask(t.Context(), f); !errors.Is(err, errCutOff) || Code(err) != codes.Unavailable {
		t.Errorf("who can ask another one: %v", err)
	}
	cancel()
	if err := <-stays; Code(err) != codes.Canceled {
		t.Errorf("who cannot: %v", err)
	}
}

// TestRunWithoutAName keeps to the plan that it began on.
func TestRunWithoutAName(t *testing.T) { synctest.Test(t, testRunWithoutAName) }

func testRunWithoutAName(t *testing.T) {
	s, w := newStages(t)
	f := w.forward(s, "", 0)
	begin := func() string {
		t.Helper()
		b, err := s.BeginRun(t.Context(), &pb.BeginRunRequest{Deployment: "d", Dims: f.Dims})
		if err != nil {
			t.Fatal(err)
		}
		return b.Run
	}
	run := begin()
	if w.begun["a"] != 1 || w.begun["b"] != 1 {
		t.Errorf("begun on %v", w.begun)
	}
	forward := func(run string) error {
		_, err := s.Forward(t.Context(), &pb.ForwardRequest{Run: run, Conditioning: f.Conditioning, Tensors: f.Tensors})
		return err
	}
	if err := forward(run); err != nil {
		t.Fatal(err)
	}
	w.onWrite = func(int) error { go w.kill("b"); return errNothing }
	for range 2 { // and stays lost
		if err := forward(run); status.Code(err) != codes.Unavailable || !strings.Contains(err.Error(), "stage 1 on node b (blocks 4-7): is gone") {
			t.Errorf("ended with %v", err)
		}
	}
	w.onWrite = nil
	w.place(planOf(2, "native/1/f32", "a", "c"), "")
	next := begin()
	if err := forward(next); err != nil {
		t.Error(err)
	}
	for _, id := range []string{run, next} {
		if _, err := s.EndRun(t.Context(), &pb.EndRunRequest{Run: id}); err != nil {
			t.Error(err)
		}
	}
	if err := forward(next); status.Code(err) != codes.NotFound {
		t.Errorf("after its end: %v", err)
	}
}

// TestMadeAnew: a deployment that is undeployed and deployed again has another owner at
// once. Runs without a name end with the one that they began on, and take nothing from
// the others.
func TestMadeAnew(t *testing.T) { synctest.Test(t, testMadeAnew) }

func testMadeAnew(t *testing.T) {
	s, w := newStages(t)
	f := w.forward(s, "", 0)
	forward := func(run string) error {
		_, err := s.Forward(t.Context(), &pb.ForwardRequest{Run: run, Conditioning: f.Conditioning, Tensors: f.Tensors})
		return err
	}
	old := ""
	for i := range 20 {
		p := planOf(uint64(i+1), "native/1/f32", "a", "b")
		p.DeploymentId = strings.Repeat(string(rune('a'+i%2))+"0", 16)
		w.place(p, "")
		b, err := s.BeginRun(t.Context(), &pb.BeginRunRequest{Deployment: "d", Dims: f.Dims})
		if err != nil {
			t.Fatal(err)
		}
		if err := forward(b.Run); err != nil {
			t.Fatal(err)
		}
		if old != "" {
			_ = forward(old) // which may be answered yet
			if err := forward(b.Run); err != nil {
				t.Fatalf("after a forward of the run before: %v", err)
			}
			if _, err := s.EndRun(t.Context(), &pb.EndRunRequest{Run: old}); err != nil {
				t.Error(err)
			}
		}
		old = b.Run
	}
}

// TestEndOfARun ends its forwards.
func TestEndOfARun(t *testing.T) { synctest.Test(t, testEndOfARun) }

func testEndOfARun(t *testing.T) {
	s, w := newStages(t)
	w.onWrite = func(int) error { return errNothing }
	done := make(chan error, 1)
	go func() {
		_, err := s.Ask(t.Context(), w.forward(s, "r", 0))
		done <- err
	}()
	w.until("the frame", func() bool { return w.writes == 1 })
	s.End("c", "r")
	if err := <-done; Code(err) != codes.Aborted {
		t.Errorf("ended with %v", err)
	}
}

// TestRunLimits: the run that was idle longest makes room.
func TestRunLimits(t *testing.T) { synctest.Test(t, testRunLimits) }

func testRunLimits(t *testing.T) {
	s, w := newStages(t, func(c *Config) { c.MaxRuns = 2 })
	for _, run := range []string{"1", "2", "3"} {
		must(t, s, w.forward(s, run, 0))
	}
	if s.End("c", "1") || !s.End("c", "2") || !s.End("c", "3") {
		t.Error("not the first run made room")
	}
	for range 2 {
		if _, err := s.BeginRun(t.Context(), &pb.BeginRunRequest{Deployment: "d", Name: "n" + s.newName(), Dims: w.forward(s, "", 0).Dims}); err != nil {
			t.Fatal(err)
		}
	}
	_, err := s.BeginRun(t.Context(), &pb.BeginRunRequest{Deployment: "d", Dims: w.forward(s, "", 0).Dims})
	if status.Code(err) != codes.ResourceExhausted || !strings.Contains(err.Error(), "2 runs are open") {
		t.Errorf("a third run of gRPC's clients: %v", err)
	}
}

func (s *Server) newName() string {
	id, _, _ := newRunID()
	return id
}

// TestIdleRunsEnd by themselves.
func TestIdleRunsEnd(t *testing.T) { synctest.Test(t, testIdleRunsEnd) }

func testIdleRunsEnd(t *testing.T) {
	s, w := newStages(t, func(c *Config) { c.RunIdle = 20 * time.Millisecond })
	must(t, s, w.forward(s, "r", 0))
	w.until("the run to end", func() bool { return !s.Begun("c", "d", "r") })
}

// TestConditioningsAreBounded: what was used longest ago makes way.
func TestConditioningsAreBounded(t *testing.T) {
	c := newConditionings(100)
	var all []string
	for i := range int64(4) {
		all = append(all, c.put([]*pb.Tensor{floats("t", 5+i)}))
		if _, err := c.find(all[0]); err != nil {
			t.Fatal(err)
		}
	}
	if _, err := c.find(all[1]); err == nil || c.bytes > 100 {
		t.Errorf("%d bytes, the second is there: %v", c.bytes, err)
	}
	if all[0] != Digest([]*pb.Tensor{floats("t", 5)}) {
		t.Error("the digest is another")
	}
}

// TestLackingLoRA: whoever brought a LoRA is told that the plan lacks it, whatever strength
// they gave.
func TestLackingLoRA(t *testing.T) { synctest.Test(t, testLackingLoRA) }

func testLackingLoRA(t *testing.T) {
	s, w := newStages(t)
	f := w.forward(s, "r", 0)
	f.LoRAs, f.Strengths = []string{"x"}, []map[string]float32{{"x": 0.5}}
	if _, err := s.Ask(t.Context(), f); !errors.As(err, new(*runcore.LacksError)) {
		t.Errorf("%v", err)
	}
}

// Where one rank cannot write to another, once may be the death of that one. The second time the
// two are blamed, and the forward goes on with the next plan.
func TestRanksThatDoNotReachEachOther(t *testing.T) {
	for name, way := range map[string][2]string{"two further ones": {"n-b", "n-c"}, "to the first": {"n-b", "n-a"}, "from the first": {"n-a", "n-c"}} {
		runVirtual(t, name, func(t *testing.T) {
			underSuspicion := make(chan Blame, 1)
			s, w := newStages(t, func(c *Config) {
				c.Blame = func(b Blame) {
					if b.Incarnation != "" {
						underSuspicion <- b
					}
				}
			})
			p := planOf(1, "native/1/f32", "a")
			p.Stages[0].Split = "tensor"
			for _, n := range []string{"a", "b", "c"} {
				p.Stages[0].Members = append(p.Stages[0].Members, &pb.Member{Node: "n-" + n, Incarnation: "of n-" + n})
			}
			w.place(p, "")
			w.onWrite = func(n int) error {
				if n > 2 {
					return nil
				}
				return fault{&pb.StageFault{Kind: pb.StageFault_PEER_UNREACHABLE, Witness: way[0], Culprit: way[1], Message: "no route"}}
			}
			must(t, s, w.forward(s, "r", 0))
			select {
			case got := <-underSuspicion:
				if want := (Blame{Node: way[0], Incarnation: "of " + way[0], Peer: way[1], Why: "no route"}); got != want {
					t.Errorf("blamed %+v, want %+v", got, want)
				}
			default:
				t.Error("nobody is blamed")
			}
		})
	}
}

func TestNewSpecIsNoRepeat(t *testing.T) {
	for name, c := range map[string]struct {
		edits   uint64
		repeats int
	}{"a failover": {0, 1}, "a new spec": {1, 0}} {
		runVirtual(t, name, func(t *testing.T) {
			s, w := newStages(t)
			f := w.forward(s, "r", 0)
			a := must(t, s, f)
			a.Plan = planOf(2, a.Class, "a", "c")
			a.Plan.Generation = w.now.Plan.Generation + c.edits
			if s.recordAnswer(f, a); a.Attempts != 2 || a.countRepeats() != c.repeats {
				t.Errorf("%d attempts and %d repeats, want 2 and %d", a.Attempts, a.countRepeats(), c.repeats)
			}
		})
	}
}
