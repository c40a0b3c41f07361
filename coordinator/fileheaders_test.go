// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package coordinator

import (
	"context"
	"slices"
	"strings"
	"testing"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"github.com/distorch/distorch/coordinator/internal/agents"
	pb "github.com/distorch/distorch/proto/distorch/v1"
	"github.com/distorch/distorch/store"
)

// fakeAgents answers with one status code for each node.
type fakeAgents struct {
	agents.Client
	codes map[string]codes.Code
	asked []string
}

func (f *fakeAgents) FileHeader(_ context.Context, _, node string, _ *pb.FileHeaderRequest) (*pb.FileHeaderResponse, error) {
	f.asked = append(f.asked, node)
	return &pb.FileHeaderResponse{Format: node}, status.Error(f.codes[node], "no disk")
}

func stateWith(holders map[string]codes.Code) *store.State {
	st := &store.State{
		Models:  map[string]store.Entry[*pb.ModelRecord]{"m": {Value: &pb.ModelRecord{Name: "ae.safetensors"}}},
		Nodes:   map[string]store.Entry[*pb.NodeRecord]{"0": {Value: &pb.NodeRecord{Id: "0", Name: "0"}}},
		Holders: map[store.NodeOf]store.Entry[*pb.HolderRecord]{},
	}
	for node := range holders {
		st.Nodes[node] = store.Entry[*pb.NodeRecord]{Value: &pb.NodeRecord{Id: node, Name: node}}
		st.Holders[store.NodeOf{Of: "m", Node: node}] = store.Entry[*pb.HolderRecord]{}
	}
	return st
}

func TestHeaderTriesTheNextHolderAndIsCached(t *testing.T) {
	nodes := &fakeAgents{codes: map[string]codes.Code{"a": codes.Unimplemented, "b": codes.Unavailable, "c": codes.OK, "d": codes.OK}}
	r := newHeaderReader(nodes)
	for range 2 {
		if h, err := r.header(t.Context(), stateWith(nodes.codes), "m"); err != nil || h.GetFormat() != "c" {
			t.Fatalf("got %v, %v", h, err)
		}
	}
	if !slices.Equal(nodes.asked, []string{"a", "b", "c"}) {
		t.Errorf("asked %v", nodes.asked)
	}
}

func TestHeaderErrors(t *testing.T) {
	for _, c := range []struct {
		id      string
		holders map[string]codes.Code
		code    codes.Code
		text    string
	}{
		{"x", nil, codes.NotFound, `no file has the id "x"`},
		{"m", nil, codes.NotFound, "no running node has ae.safetensors"},
		{"m", map[string]codes.Code{"a": codes.Unimplemented, "b": codes.NotFound}, codes.Unavailable, "b: no disk"},
		{"m", map[string]codes.Code{"a": codes.InvalidArgument, "b": codes.OK}, codes.InvalidArgument, "ae.safetensors: no disk"},
	} {
		r := newHeaderReader(&fakeAgents{codes: c.holders})
		if _, err := r.header(t.Context(), stateWith(c.holders), c.id); status.Code(err) != c.code || !strings.Contains(err.Error(), c.text) {
			t.Errorf("%v: got %v, want %v %q", c.holders, err, c.code, c.text)
		}
	}
}
