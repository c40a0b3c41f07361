// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package coordinator

import (
	"slices"
	"testing"

	"github.com/distorch/distorch/coordinator/internal/clusterstate"
	"github.com/distorch/distorch/coordinator/internal/modelfiles"
	pb "github.com/distorch/distorch/proto/distorch/v1"
	"github.com/distorch/distorch/store"
)

func TestSimilarFileIsRefusedAfterFailedScan(t *testing.T) {
	holder := &pb.HolderRecord{Model: "id", Node: "den", Paths: []string{"/loras/old/a.sft"}, Names: []*pb.FileName{{Folder: "loras", Name: "old/a.sft"}}}
	st := &store.State{
		Nodes:   map[string]store.Entry[*pb.NodeRecord]{"den": {Value: &pb.NodeRecord{Name: "den"}}},
		Models:  map[string]store.Entry[*pb.ModelRecord]{"id": {Value: &pb.ModelRecord{Id: "id", Name: "a.sft"}}},
		Holders: map[store.NodeOf]store.Entry[*pb.HolderRecord]{{Of: "id", Node: "den"}: {Value: holder}},
	}
	for ref, isSimilar := range map[string]bool{"a.sft": true, "a": true, `old\a.sft`: false, "old/a": false, "id": false, "b.sft": false, "": false} {
		for _, holder.HasUnlisted = range []bool{false, true} {
			if err := refuseSimilarFiles(st, []string{"den"}, ref); (err != nil) != (isSimilar && holder.HasUnlisted) {
				t.Errorf("%q, unlisted files %v: %v", ref, holder.HasUnlisted, err)
			}
		}
	}
}

func TestModelFilesReportUnlistedFiles(t *testing.T) {
	holder := &pb.HolderRecord{Model: "id", Node: "den", Path: "/srv/old/a.sft", Paths: []string{"/srv/old/a.sft"}, Names: []*pb.FileName{{Name: "old/a.sft"}}}
	c := modelCatalog{reader: &stateReader{state: &clusterstate.Follower{}}, indexer: &modelfiles.Indexer{}}
	c.reader.lastRead.Store(&store.State{
		Nodes:   map[string]store.Entry[*pb.NodeRecord]{"den": {Value: &pb.NodeRecord{Name: "den"}}},
		Models:  map[string]store.Entry[*pb.ModelRecord]{"id": {Value: &pb.ModelRecord{Id: "id", Name: "a.sft", Architecture: "flux"}}},
		Holders: map[store.NodeOf]store.Entry[*pb.HolderRecord]{{Of: "id", Node: "den"}: {Value: holder}},
	})
	for _, holder.HasUnlisted = range []bool{false, true} {
		if got := c.modelFiles(); len(got) != 1 || got[0].MayHaveNamesake != holder.HasUnlisted || !slices.Equal(got[0].Names, []string{"old/a.sft"}) {
			t.Errorf("unlisted files %v: %+v", holder.HasUnlisted, got)
		}
	}
}
