// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package kerneltrials

import (
	"context"
	"strings"
	"sync"
	"testing"
	"testing/synctest"
	"time"

	"github.com/distorch/distorch/agent/engine"
	"github.com/distorch/distorch/agent/engine/torch"
	"github.com/distorch/distorch/internal/kernels"
	"github.com/distorch/distorch/model/tensor"
	pb "github.com/distorch/distorch/proto/distorch/v1"
	"github.com/distorch/distorch/store"
)

// node is an agent with one GPU, on which int8=kitchen passes and attention=int8 returns NaN.
type node struct {
	torch.KernelSession
	manager *Manager

	mu        sync.Mutex
	library   string        // that is installed
	trialTime time.Duration // of the next trials
	trials    int
	changed   chan struct{} // nil while the node is busy
	published *pb.Device
}

func (n *node) LoadKernel(context.Context, kernels.Kernel) (string, int, error) {
	n.mu.Lock()
	defer n.mu.Unlock()
	return n.library, 1, nil
}

func (n *node) Device() engine.Device {
	return engine.Device{DTypes: []tensor.DType{tensor.BF16}, Class: func(tensor.DType) string { return "torch/2.9+cu130/bf16" }}
}

func (n *node) results(ctx context.Context, _ torch.KernelSession) []Result {
	n.mu.Lock()
	n.trials++
	library, took := n.library, n.trialTime
	n.mu.Unlock()
	int8 := Result{Trial: kernels.Trial{Kernel: kernels.Kernel{Role: kernels.Int8, Name: "kitchen"}, DType: "bf16"}}
	select {
	case <-time.After(took):
		int8.Library, int8.Speedup = library, 2
	case <-ctx.Done():
		int8.Reason, int8.Pending, int8.Transient = "not tried yet", true, true
	}
	return []Result{int8, {Trial: kernels.Trial{Kernel: kernels.Kernel{Role: kernels.Attention, Name: "int8"}, DType: "bf16", Reason: "NaN"}}}
}

// change runs f under the lock, after all background work has blocked.
func (n *node) change(f func()) {
	synctest.Wait()
	n.mu.Lock()
	defer n.mu.Unlock()
	f()
}

func startNode(t *testing.T, trialTime time.Duration) *node {
	n := &node{library: "kitchen-0.2.4", trialTime: trialTime, changed: make(chan struct{}), published: &pb.Device{Name: "cuda:0"}}
	n.manager = New(Config{
		Results: n.results,
		Session: func(string) (engine.Session, error) { return n, nil },
		Idle: func() (bool, <-chan struct{}) {
			n.mu.Lock()
			defer n.mu.Unlock()
			return n.changed != nil, n.changed
		},
		Publish: func(_ context.Context, _ string, change func(*pb.Device)) {
			n.mu.Lock()
			defer n.mu.Unlock()
			change(n.published)
		},
	})
	n.manager.Prepare(t.Context(), "cuda:0")
	n.manager.Describe(n.published)
	go n.manager.Run(t.Context())
	return n
}

func TestSlowTrialsFinishAfterTheStart(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		began := time.Now()
		n := startNode(t, time.Minute)
		n.change(func() {
			if waited := time.Since(began); waited != startupBudget || !n.published.Kernels[0].Pending {
				t.Errorf("the start took %v and published %v", waited, n.published)
			}
		})
		time.Sleep(24 * time.Hour)
		n.change(func() {
			if k := n.published.Kernels[0]; k.Reason != "" || k.Library != "kitchen-0.2.4" || k.Dtype != "bf16" || n.trials != 2 {
				t.Errorf("published %v after %d trials", k, n.trials)
			}
		})
	})
}

func TestALoadCancelsARetry(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		n := startNode(t, time.Hour)
		time.Sleep(2 * minRetryDelay)
		n.change(func() {
			close(n.changed)
			n.changed = nil
		})
		began := time.Now()
		n.manager.Wait()
		waited := time.Since(began)
		time.Sleep(24 * time.Hour)
		n.change(func() {
			if waited != 0 || n.trials != 2 {
				t.Errorf("the load waited %v, and %d trials ran; want 0s and 2", waited, n.trials)
			}
		})
	})
}

func TestCheckStage(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		n := startNode(t, 0)
		check := func(stage *pb.Stage, dtype, want string) {
			t.Helper()
			stage.Device = "cuda:0"
			err := n.manager.CheckStage(t.Context(), store.Seat{Stage: stage}, dtype)
			if (err == nil) != (want == "") || err != nil && !strings.Contains(err.Error(), want) {
				t.Errorf("%v: got %v, want %q", stage, err, want)
			}
		}
		int8 := func(class string) *pb.Stage { return &pb.Stage{Kernels: "int8=kitchen", NumericsClass: class} }
		check(&pb.Stage{}, "bf16", "")
		check(int8("torch/2.9+cu130/bf16+int8=kitchen-0.2.4"), "bf16", "")
		check(int8("torch/2.9+cu130/bf16+int8=kitchen-0.2.4+i8/tp2"), "bf16", "")
		check(int8("torch/2.9+cu130/bf16+int8=kitchen-0.2.44"), "bf16", "the plan's numerics class is")
		check(&pb.Stage{NumericsClass: "torch/2.8+cu128/bf16"}, "bf16", "the plan is for PyTorch 2.8+cu128, but the worker has 2.9+cu130")
		check(int8(""), "f32", "device cuda:0: kernel int8=kitchen was not tried")
		check(&pb.Stage{Kernels: "attention=int8"}, "bf16", "failed its trial: NaN")
		check(&pb.Stage{Kernels: "attention=sparse"}, "bf16", "too old for the plan")
		member := int8("shared")
		member.Members = []*pb.Member{{DeviceClass: "torch/2.9+cu130/bf16+int8=kitchen-0.1"}}
		check(member, "bf16", "the plan's numerics class is")

		n.change(func() { n.library = "kitchen-0.3" })
		check(int8("torch/2.9+cu130/bf16+int8=kitchen-0.2.4"), "bf16", "was tried with kitchen-0.2.4, but the worker has kitchen-0.3")
		time.Sleep(2 * minRetryDelay)
		n.change(func() {
			if got := n.published.Kernels[0].Library; got != "kitchen-0.3" {
				t.Errorf("the record names %s after the update", got)
			}
		})
		check(int8("torch/2.9+cu130/bf16+int8=kitchen-0.3"), "bf16", "")
	})
}
