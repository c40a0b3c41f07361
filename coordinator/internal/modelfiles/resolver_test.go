// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package modelfiles

import (
	"fmt"
	"strings"
	"testing"

	"github.com/google/go-cmp/cmp"
	"google.golang.org/protobuf/proto"

	"github.com/distorch/distorch/model/naming"
	pb "github.com/distorch/distorch/proto/distorch/v1"
	"github.com/distorch/distorch/store"
)

// folderFixture is a state whose files are all of the kind vae.
type folderFixture struct {
	*testing.T
	st *store.State
}

func newFolderFixture(t *testing.T) folderFixture {
	return folderFixture{t, &store.State{
		Models: map[string]store.Entry[*pb.ModelRecord]{}, Holders: map[store.NodeOf]store.Entry[*pb.HolderRecord]{},
		FileNames: map[string]store.Entry[*pb.FileNameHistory]{},
	}}
}

// put gives a node a file in the folder /RANK, and records its names as the leader does.
func (f folderFixture) put(node, id string, rank int32, names ...string) {
	h := &pb.HolderRecord{Model: id, Node: node, Folders: []string{"vae"}}
	for _, name := range names {
		h.Paths = append(h.Paths, fmt.Sprintf("/m/%d/%s", rank, name))
		h.Names = append(h.Names, &pb.FileName{Folder: "vae", Name: name, Rank: rank})
	}
	f.st.Models[id] = store.Entry[*pb.ModelRecord]{Value: &pb.ModelRecord{Id: id, Name: naming.Base(names[0])}}
	f.st.Holders[store.NodeOf{Of: id, Node: node}] = store.Entry[*pb.HolderRecord]{Value: h}
	for kind, history := range ChangedHistories(f.st) {
		f.st.FileNames[kind] = store.Entry[*pb.FileNameHistory]{Value: history}
	}
	if len(ChangedHistories(f.st)) > 0 {
		f.Error("the leader would write the history again")
	}
}

func (f folderFixture) remove(id string) { delete(f.st.Holders, store.NodeOf{Of: id, Node: "a"}) }

func (f folderFixture) files() []naming.Model { return new(Indexer).Index(f.st).InFolder("vae") }

func (f folderFixture) expect(meanings map[string]string) {
	f.Helper()
	for ref, want := range meanings {
		var ids []string
		for _, m := range NewResolver(f.st).Find(f.files(), ref, "vae") {
			ids = append(ids, m.ID)
		}
		if got := strings.Join(ids, " "); got != want {
			f.Errorf("%s means %q, want %q", ref, got, want)
		}
	}
}

func TestNamesResolveAsInComfyUI(t *testing.T) {
	f := newFolderFixture(t)
	f.put("a", "top", 0, "x.sft")
	f.put("a", "sub", 0, "sd/x.sft")
	f.put("a", "hidden", 1, "x.sft")
	f.put("a", "pony", 0, "SDXL/pony.sft", "copy.sft")
	f.expect(map[string]string{
		"x.sft": "top", `sd\x.sft`: "sub", "copy.sft": "pony", "hidden": "hidden", "flux/x.sft": "", "SD15/pony.sft": "",
		"pony.sft": "pony", "0/x.sft": "top", "1/x.sft": "hidden", // as earlier releases listed them
	})
	want := map[string][]string{"top": {"x.sft"}, "sub": {"sd/x.sft"}, "hidden": {"1/x.sft"}, "pony": {"SDXL/pony.sft", "copy.sft"}}
	if diff := cmp.Diff(want, NewResolver(f.st).Names(f.files(), "vae")); diff != "" {
		t.Errorf("menu (-want +got):\n%s", diff)
	}
	f.put("b", "other", 2, "x.sft")
	f.expect(map[string]string{"x.sft": "other top"})
}

func TestMissingFileIsNotReplaced(t *testing.T) {
	for _, name := range []string{"x.sft", "depth/x.sft"} {
		f := newFolderFixture(t)
		f.put("a", "old", 0, name)
		f.put("a", "canny", 0, "canny/depth/x.sft")
		f.remove("old")
		f.expect(map[string]string{name: ""})
		f.expect(map[string]string{"x.sft": ""})
		if next := indexOriginals(f.st).Successor("old", "x.sft"); next != "" {
			t.Errorf("%s is replaced by %s", name, next)
		}

		cached := &pb.HolderRecord{Model: "old", Node: "b", Path: "/weights/old/x.sft", Paths: []string{"/weights/old/x.sft"}, Cached: true}
		f.st.Holders[store.NodeOf{Of: "old", Node: "b"}] = store.Entry[*pb.HolderRecord]{Value: cached}
		f.expect(map[string]string{name: "old"})

		f.put("a", "new", 0, name)
		f.expect(map[string]string{name: "new"})
		if next := indexOriginals(f.st).Successor("old", "x.sft"); next != "new" {
			t.Errorf("the overwritten %s is replaced by %q", name, next)
		}
		f.remove("new")
		f.expect(map[string]string{name: ""})
	}
}

func TestHistoryIsBounded(t *testing.T) {
	f, names := newFolderFixture(t), make([]string, 1200)
	for i := range names {
		names[i] = fmt.Sprintf("%01000d.sft", i)
	}
	f.put("a", "many", 0, names...)
	if size := proto.Size(f.st.FileNames["vae"].Value); size > maxHistoryBytes*11/10 {
		t.Errorf("the history has %d bytes", size)
	}
	f.expect(map[string]string{names[len(names)-1]: "many"})
}

func TestHoldersHaveAnOriginalOfThatName(t *testing.T) {
	f := newFolderFixture(t)
	f.put("b", "x", 0, "ae.safetensors")
	f.put("a", "x", 0, "ae.safetensors")
	f.put("c", "x", 0, "renamed.safetensors")
	f.st.Holders[store.NodeOf{Of: "x", Node: "d"}] = store.Entry[*pb.HolderRecord]{Value: &pb.HolderRecord{Model: "x", Node: "d", Cached: true}}
	index := new(Indexer).Index(f.st)
	for name, want := range map[string][]string{
		"ae.safetensors": {"a", "b"}, "renamed.safetensors": {"c"}, "0/ae.safetensors": {"a", "b", "c"},
	} {
		if diff := cmp.Diff(want, index.ListOriginalHolders("x", name)); diff != "" {
			t.Errorf("%s: %s", name, diff)
		}
	}
}
