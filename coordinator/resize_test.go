// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package coordinator

import (
	"sync"
	"testing"

	pb "github.com/distorch/distorch/proto/distorch/v1"
	"github.com/distorch/distorch/store"
)

// acquireSquare returns the width of the workload that the deployment has after a request for a square image.
func (c *largeCluster) acquireSquare(split string, pixels int64) int64 {
	wanted := spec("comfy-flux", chainFile, func(s *pb.DeploymentSpec) {
		s.Split, s.Objective = split, "latency"
		s.Workload.Dims["width"], s.Workload.Dims["height"] = pixels, pixels
	})
	request := AcquireRequest{Spec: wanted, Lock: &sync.Mutex{}, Enter: func([]string, bool) error { return nil }}
	name, err := c.co.Acquire(OnBehalf(c.Context(), "comfy"), request)
	if err != nil {
		c.Fatal(err)
	}
	defer c.hold(c.co, "comfy", name)()
	st := c.until("a plan", func(st *store.State) bool {
		plan := st.Plans[name].Value
		return len(plan.GetStages()) > 0 && plan.GetGeneration() == st.Specs[name].Value.GetGeneration()
	})
	return st.Specs[name].Value.GetWorkload().GetDims()["width"]
}

func TestGroupKeepsItsPlanForAQuarterOfTheTokens(t *testing.T) {
	for split, want := range map[string][2]int64{"tokens": {4096, 512}, "layers": {2048, 512}} {
		t.Run(split, func(t *testing.T) {
			simulate(t, func(t *testing.T) {
				c := newLargeCluster(t)
				for _, name := range []string{"den", "attic"} {
					c.equip(name, 16e9, 64e9, 0, func(n *pb.NodeRecord) {
						n.Devices[0].MemberClasses = n.Devices[0].NumericsClasses
					})
					link := linkRecord(name)
					link.NicBytesPerSecond = 10e9
					put(c.cluster, store.LinkKey("n-"+name), link)
				}
				c.start(c.co)
				c.acquireSquare(split, 4096)
				if got := [2]int64{c.acquireSquare(split, 2048), c.acquireSquare(split, 512)}; got != want {
					t.Errorf("after requests for 2048 and 512 pixels, the workload had the widths %v, want %v", got, want)
				}
			})
		})
	}
}
