// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package copier

import (
	"context"
	"fmt"
	"log/slog"
	"maps"
	"strings"
	"sync"
	"testing"
	"testing/synctest"
	"time"

	"google.golang.org/protobuf/proto"

	"github.com/distorch/distorch/coordinator/internal/clusterstate"
	"github.com/distorch/distorch/coordinator/internal/modelcache"
	"github.com/distorch/distorch/internal/base/backoff"
	pb "github.com/distorch/distorch/proto/distorch/v1"
	"github.com/distorch/distorch/store"
)

// cluster has the nodes den and attic. A copy takes a minute.
type cluster struct {
	follower *clusterstate.Follower

	mu       sync.Mutex
	state    store.State
	copied   []string
	attempts int
	failure  string // of every copy
}

func put[K comparable, T proto.Message](m *map[K]store.Entry[T], key K, value T) {
	next := map[K]store.Entry[T]{}
	maps.Copy(next, *m)
	if next[key] = (store.Entry[T]{Value: value}); !value.ProtoReflect().IsValid() {
		delete(next, key)
	}
	*m = next
}

func (c *cluster) update(change func(*store.State)) {
	c.mu.Lock()
	defer c.mu.Unlock()
	change(&c.state)
	c.state.Revision++
	c.follower.Set(new(c.state))
}

func startCluster(t *testing.T) *cluster {
	c := &cluster{follower: clusterstate.NewFollower()}
	for _, id := range []string{"den", "attic"} {
		gpu := &pb.Device{RecordingVersion: 1, Rates: []*pb.Rates{{LinearFlopsPerSecond: 1}}}
		put(&c.state.Nodes, id, &pb.NodeRecord{Id: id, Name: id, BackgroundCopies: true, Devices: []*pb.Device{gpu}})
	}
	record := func(_ context.Context, of store.NodeOf, r *pb.BackgroundCopy) error {
		c.update(func(st *store.State) { put(&st.Copies, of, r) })
		return nil
	}
	endRequest := func(_ context.Context, of store.NodeOf) error {
		c.update(func(st *store.State) { put(&st.CopyRequests, of, nil) })
		return nil
	}
	go New(Config{State: c.follower, Fetch: c.fetch, Record: record, EndRequest: endRequest, Log: slog.New(slog.DiscardHandler)}).Run(t.Context())
	return c
}

func (c *cluster) fetch(ctx context.Context, _, node string, req *pb.FetchRequest, progress func(*pb.FetchProgress) error) error {
	var failure string
	c.update(func(*store.State) { c.attempts, failure = c.attempts+1, c.failure })
	for i := range uint64(60) {
		if err := progress(&pb.FetchProgress{Error: failure, Copy: &pb.WeightsCopy{CopiedBytes: i}}); err != nil || !backoff.Sleep(ctx, time.Second) {
			return err
		}
	}
	c.update(func(st *store.State) {
		c.copied = append(c.copied, req.Model)
		put(&st.Holders, store.NodeOf{Of: req.Model, Node: node}, &pb.HolderRecord{Content: req.Content, Sums: "s", Cached: true})
	})
	return nil
}

// use gives den files, and runs a deployment there for 10 s.
func (c *cluster) use(spec *pb.DeploymentSpec, files ...string) {
	c.update(func(st *store.State) {
		for _, id := range append(files, spec.Model) {
			put(&st.Models, id, &pb.ModelRecord{})
			put(&st.Holders, store.NodeOf{Of: id, Node: "den"}, &pb.HolderRecord{Content: id, Sums: "s"})
		}
		put(&st.Specs, spec.Model, spec)
		put(&st.Plans, spec.Model, &pb.Plan{Stages: []*pb.Stage{{Node: "den"}}})
		put(&st.Claims, store.NodeOf{Of: spec.Model}, &pb.ClaimRecord{})
	})
	time.Sleep(10 * time.Second)
	synctest.Wait()
	c.update(func(st *store.State) { st.Claims = nil })
}

func (c *cluster) expectCopied(t *testing.T, want string) {
	t.Helper()
	time.Sleep(time.Hour)
	synctest.Wait()
	if got := strings.Join(c.copied, " "); got != want || len(c.state.Copies) > 0 {
		t.Errorf("copied %q, want %q; remaining records: %v", got, want, c.state.Copies)
	}
}

func TestLatestOfTenModelsIsCopiedFirst(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c := startCluster(t)
		for i := range 10 {
			c.use(&pb.DeploymentSpec{Model: fmt.Sprint(i), Client: "comfy"})
		}
		if all := c.follower.Latest().Copies; len(all) != 1 || all[store.NodeOf{Of: "9", Node: "attic"}].Value.GetCopy().GetCopiedBytes() == 0 {
			t.Errorf("the records are %v, want the progress of model 9", all)
		}
		c.expectCopied(t, "9 8 7 6 5 4 3 2 1 0")
	})
}

func TestAllFilesOfAWorkflowAreCopied(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c := startCluster(t)
		c.update(func(st *store.State) { put(&st.Specs, "second", &pb.DeploymentSpec{Model: "low", First: "high"}) })
		c.use(&pb.DeploymentSpec{Model: "t5", Recorded: &pb.RecordedModel{Part: "text_encoder", Files: []*pb.RecordedFile{{Id: "t5"}, {Id: "clip"}}}}, "clip")
		c.use(&pb.DeploymentSpec{Model: "high", Second: "second", Loras: []*pb.LoRA{{Id: "lora"}, {Id: "upload", Brought: true}}}, "low", "lora", "upload")
		c.use(&pb.DeploymentSpec{Model: "vae", Recorded: &pb.RecordedModel{Part: "vae"}})
		c.expectCopied(t, "high lora low vae t5 clip")
	})
}

func TestNodeThatCannotHelpGetsNoCopy(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c := startCluster(t)
		c.use(&pb.DeploymentSpec{Model: "pinned", Pins: []*pb.Pin{{Node: "den"}}})
		c.use(&pb.DeploymentSpec{Model: "excluded", Excludes: []string{"attic"}})
		c.use(&pb.DeploymentSpec{Model: "stream", Client: modelcache.StreamClient})
		c.use(&pb.DeploymentSpec{Model: "m"})
		c.update(func(st *store.State) { put(&st.Cordons, "attic", &pb.CordonRecord{}) })
		c.expectCopied(t, "")
		c.update(func(st *store.State) { st.Cordons = nil })
		c.expectCopied(t, "m")
	})
}

func TestFullDiskIsRetriedWithBackoff(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c := startCluster(t)
		c.update(func(*store.State) { c.failure = "the disk is full" })
		c.use(&pb.DeploymentSpec{Model: "m"})
		time.Sleep(5 * time.Minute)
		c.update(func(st *store.State) {
			if r := st.Copies[store.NodeOf{Of: "m", Node: "attic"}].Value; r.GetError() != c.failure || c.attempts != 4 {
				t.Errorf("the record is %v after %d attempts, want the failure after 4", r, c.attempts)
			}
			c.failure = ""
		})
		c.expectCopied(t, "m")
	})
}
