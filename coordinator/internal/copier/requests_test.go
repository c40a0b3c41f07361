// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package copier

import (
	"testing"
	"testing/synctest"
	"time"

	"google.golang.org/protobuf/types/known/durationpb"

	pb "github.com/distorch/distorch/proto/distorch/v1"
	"github.com/distorch/distorch/store"
)

// request gives den files of 100 bytes, and asks for their copies to attic.
func (c *cluster) request(files ...string) {
	c.update(func(st *store.State) {
		for _, id := range files {
			put(&st.Models, id, &pb.ModelRecord{FileBytes: 100})
			put(&st.Holders, store.NodeOf{Of: id, Node: "den"}, &pb.HolderRecord{Content: id, Sums: "s"})
		}
		entry := store.Entry[*pb.CopyRequest]{Value: &pb.CopyRequest{Files: files}, Revision: st.Revision + 1}
		st.CopyRequests = map[store.NodeOf]store.Entry[*pb.CopyRequest]{{Of: "request", Node: "attic"}: entry}
	})
}

func TestRequestedFilesAreCopiedWithoutADeployment(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c := startCluster(t)
		c.request("unet", "t5", "vae")
		c.expectCopied(t, "unet t5 vae")
		if len(c.state.CopyRequests) > 0 {
			t.Errorf("the request remains: %v", c.state.CopyRequests)
		}
	})
}

func TestDeploymentJoinsARequestedCopy(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c := startCluster(t)
		c.request("unet")
		time.Sleep(20 * time.Second)
		c.use(&pb.DeploymentSpec{Model: "unet"})
		if c.expectCopied(t, "unet"); c.attempts != 1 {
			t.Errorf("the copy began %d times", c.attempts)
		}
	})
}

func TestRequestWaitsForAPausedNode(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c := startCluster(t)
		setPause := func(pause *pb.NodePause) {
			c.update(func(st *store.State) {
				put(&st.Nodes, "attic", &pb.NodeRecord{Id: "attic", BackgroundCopies: true, Pause: pause})
			})
		}
		setPause(&pb.NodePause{})
		c.request("unet")
		c.expectCopied(t, "")
		setPause(nil)
		c.expectCopied(t, "unet")
	})
}

func TestProgressCoversAllFilesOfARequest(t *testing.T) {
	st := &store.State{}
	put(&st.Nodes, "attic", &pb.NodeRecord{})
	put(&st.CopyRequests, store.NodeOf{Node: "attic"}, &pb.CopyRequest{Files: []string{"unet", "t5", "vae"}})
	for _, id := range []string{"unet", "t5", "vae"} {
		put(&st.Models, id, &pb.ModelRecord{FileBytes: 100})
	}
	put(&st.Holders, store.NodeOf{Of: "unet", Node: "attic"}, &pb.HolderRecord{})
	expect := func(node string, want Progress) {
		t.Helper()
		if got := ProgressOf(st, node); got != want {
			t.Errorf("got %+v, want %+v", got, want)
		}
	}
	t5 := store.NodeOf{Of: "t5", Node: "attic"}
	put(&st.Copies, t5, &pb.BackgroundCopy{Error: "no space"})
	expect("attic", Progress{TotalBytes: 300, CopiedBytes: 100, Error: "no space"})
	half := &pb.WeightsCopy{CopiedBytes: 50, TotalBytes: 100, Left: durationpb.New(10 * time.Second)}
	put(&st.Copies, t5, &pb.BackgroundCopy{Copy: half})
	expect("attic", Progress{TotalBytes: 300, CopiedBytes: 150, SecondsLeft: 30})
	expect("den", Progress{})

	put(&st.Plans, "d", &pb.Plan{Deployment: "d", Model: "vae", Stages: []*pb.Stage{{Node: "den"}}})
	put(&st.Observed, store.NodeOf{Of: "d", Node: "den"}, &pb.Observed{Copy: half})
	expect("den", Progress{TotalBytes: 100, CopiedBytes: 50, SecondsLeft: 10})
}
