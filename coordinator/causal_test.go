// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package coordinator

import (
	"errors"
	"fmt"
	"strings"
	"sync"
	"testing"

	"github.com/distorch/distorch/model/arch"
	"github.com/distorch/distorch/model/arch/flux"
	"github.com/distorch/distorch/model/arch/wan"
	"github.com/distorch/distorch/model/graph/wire"
	pb "github.com/distorch/distorch/proto/distorch/v1"
	"github.com/distorch/distorch/store"
)

func TestAcquireCausal(t *testing.T) { simulate(t, testAcquireCausal) }

func testAcquireCausal(t *testing.T) {
	c := newCluster(t)
	for id, p := range map[string]arch.Params{chainFile: wan.Family{}.Smallest(), loraDigest: flux.Family{}.Smallest()} {
		g := p.Build(arch.Options{})
		r := &pb.ModelRecord{Id: id, Name: p.Arch() + ".safetensors", Architecture: p.Arch(), Graph: wire.ToProto(g), DefaultDtype: "f32"}
		r.HyperParameters, _ = arch.HyperParameters(p)
		for name, shape := range g.Weights() {
			r.Weights = append(r.Weights, &pb.WeightEntry{Name: name, Dtype: "F32", Shape: shape})
		}
		put(c, store.ModelKey(id), r)
		c.join(id, map[string]float64{"a": 1e9})
	}
	co := c.new("one:1")
	c.start(co)
	var busy error
	acquire := func(name, model string, isCausal bool, words map[string]int64) string {
		words["width"], words["height"] = 64, 64
		ctx := OnBehalf(t.Context(), "client")
		name, err := co.Acquire(ctx, AcquireRequest{
			Spec: &pb.DeploymentSpec{Name: name, Model: model, Causal: isCausal, Workload: &pb.Workload{Dims: words}}, Lock: &sync.Mutex{},
			Enter: func(_ []string, isAlone bool) error {
				if isAlone {
					return busy
				}
				return nil
			},
		})
		if err != nil {
			return err.Error()
		}
		res, err := co.Status(ctx, &pb.StatusRequest{Name: name})
		if err != nil {
			t.Fatal(err)
		}
		s := res.Deployments[0].Spec
		return fmt.Sprint(name, " ", s.Generation, " ", s.Objective, " ", s.Workload.Dims["sink"], s.Workload.Dims["window"], s.Workload.Dims["caches"])
	}
	check := func(got, want string) {
		t.Helper()
		if !strings.Contains(got, want) {
			t.Errorf("got %q, want %q", got, want)
		}
	}
	check(acquire("plain", chainFile, false, map[string]int64{}), "plain 1 pair 0 0 0")
	check(acquire("a", chainFile, true, map[string]int64{"sink": 0}), "a 1 latency 0 9 1")
	check(acquire("b", chainFile, true, map[string]int64{"sink": 0, "window": 8}), "a 1 latency 0 9 1")
	check(acquire("b", chainFile, true, map[string]int64{"sink": 0, "window": 10}), "a 2 latency 0 10 1")
	check(acquire("b", chainFile, true, map[string]int64{"sink": 0, "window": 2, "caches": 2}), "a 3 latency 0 10 2")
	check(acquire("c", loraDigest, true, map[string]int64{}), "family flux cannot run as a causal model")
	busy = errors.New("another run is open")
	check(acquire("b", chainFile, true, map[string]int64{"sink": 0, "window": 10, "caches": 2}), busy.Error())
}
