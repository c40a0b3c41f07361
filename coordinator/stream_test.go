// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package coordinator

import (
	"testing"

	"github.com/distorch/distorch/coordinator/internal/modelcache"
	"github.com/distorch/distorch/coordinator/view"
	pb "github.com/distorch/distorch/proto/distorch/v1"
	"github.com/distorch/distorch/store"
)

func TestEntryOfAStreamIsPrivateAndEndsWithItsCoordinator(t *testing.T) {
	simulate(t, func(t *testing.T) {
		c := newCacheCluster(t)
		own := spec("video", "m", func(s *pb.DeploymentSpec) { s.Id, s.Generation, s.Client = "id", 1, modelcache.StreamClient })
		put(c, store.SpecKey("video"), own)
		co, stop := c.run("one:1")
		c.hold(co, modelcache.StreamClient, "video")
		st := c.until("it is placed", isAt("video", view.OnGPU))
		if shared := (&acquisition{st: st, want: own}).findShared(); shared != nil {
			t.Errorf("a client would share deployment %s", shared.Name)
		}
		stop()
		c.run("two:1")
		c.until("it is removed", func(st *store.State) bool { return len(st.Specs)+len(st.Plans) == 0 })
	})
}
