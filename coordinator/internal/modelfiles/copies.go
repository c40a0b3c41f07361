// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package modelfiles

import (
	"bytes"
	"cmp"
	"fmt"
	"slices"
	"strings"
	"sync"
	"sync/atomic"

	"google.golang.org/protobuf/proto"

	"github.com/distorch/distorch/coordinator/internal/clusterstate"
	"github.com/distorch/distorch/coordinator/internal/convert"
	"github.com/distorch/distorch/coordinator/reconcile"
	"github.com/distorch/distorch/internal/base/plaintext"
	"github.com/distorch/distorch/model/naming"
	pb "github.com/distorch/distorch/proto/distorch/v1"
	"github.com/distorch/distorch/store"
)

// Index describes the model files of all nodes in one state of the cluster.
type Index struct {
	st        *store.State
	Holders   map[string][]string // ids of nodes, by file
	Originals Originals
	common    map[string]string // by file, where copies differ: the content that plans use
	// Resolver returns the state's resolver, which is built on first use.
	Resolver func() Resolver

	heldNames map[string]bool // the names in the records of the files in Holders
	fileNames map[string]bool // their current names in ComfyUI's loaders
}

// HasFileName reports whether a node has a file of exactly this name, in any kind of folder.
func (c *Index) HasFileName(name string) bool { return c.fileNames[naming.Normal(name)] }

// Indexer caches the index of the last state. It is safe for concurrent use, and its zero value is ready.
type Indexer struct{ last atomic.Pointer[Index] }

// Index returns the index of a state.
func (c *Indexer) Index(st *store.State) *Index {
	if last := c.last.Load(); last != nil && last.st == st {
		return last
	}
	out := &Index{st: st, Holders: map[string][]string{}, Originals: indexOriginals(st)}
	out.Resolver = sync.OnceValue(func() Resolver { return NewResolver(st) })
	out.heldNames, out.fileNames = map[string]bool{}, map[string]bool{}
	contents, differ := map[string]string{}, false
	for of, e := range st.Holders {
		if out.Originals.isRenamed(e.Value) || out.Originals.isOutdated(e.Value) {
			continue
		}
		out.Holders[of.Of] = append(out.Holders[of.Of], of.Node)
		out.heldNames[st.Models[of.Of].Value.GetName()] = true
		for _, n := range e.Value.GetNames() {
			out.fileNames[n.GetName()] = true
		}
		if now := e.Value.GetContent(); now != "" {
			was, known := contents[of.Of]
			differ = differ || known && was != now || len(e.Value.GetOthers()) > 0
			contents[of.Of] = now
		}
	}
	if differ {
		out.common = majorityContent(st)
	}
	c.last.Store(out)
	return out
}

// Copies returns the copies of a model or LoRA on the registered nodes, sorted by node name. Files
// of one node count as one copy unless they are known to differ.
func (c *Index) Copies(file string) []*pb.ModelCopy {
	common := c.common[file]
	var out []*pb.ModelCopy
	blocks := map[*pb.ModelCopy][]*pb.ContentBlock{}
	var right []*pb.ContentBlock
	for _, n := range c.Holders[file] {
		h := c.st.Holders[store.NodeOf{Of: file, Node: n}].Value
		first := &pb.ModelCopy{
			Node: clusterstate.NodeName(c.st, n), NodeId: n, Path: h.GetPath(), Content: h.GetContent(), HashedBytes: h.GetHashedBytes(), Problem: plaintext.Truncate(h.GetProblem(), clusterstate.MaxMessage, "…"),
		}
		all := []*pb.ModelCopy{first}
		blocks[first] = h.GetBlocks()
		other := map[string]bool{}
		for _, o := range h.GetOthers() {
			other[o.GetPath()] = true
			copy := &pb.ModelCopy{Node: first.Node, NodeId: n, Path: o.GetPath(), Paths: []string{o.GetPath()}, Content: o.GetContent()}
			all = append(all, copy)
			blocks[copy] = o.GetBlocks()
		}
		first.Paths = slices.DeleteFunc(slices.Clone(h.GetPaths()), func(p string) bool { return other[p] })
		for _, copy := range all {
			if common != "" && copy.Content == common {
				right = blocks[copy]
			}
		}
		out = append(out, all...)
	}
	for _, copy := range out {
		if right != nil && copy.Content != "" && copy.Content != common {
			copy.Odd, copy.Differs = true, differingBlocks(blocks[copy], right)
		}
	}
	slices.SortStableFunc(out, func(a, b *pb.ModelCopy) int { return cmp.Compare(a.Node, b.Node) })
	return out
}

// noBlock names the tensors that belong to no block.
const noBlock = "head or tail"

// differingBlocks returns the names of the blocks in which two copies differ.
func differingBlocks(a, b []*pb.ContentBlock) []string {
	digests := map[string][]byte{}
	for _, x := range b {
		digests[x.GetName()] = x.GetDigest()
	}
	var out []string
	for _, x := range a {
		if !bytes.Equal(digests[x.GetName()], x.GetDigest()) {
			out = append(out, cmp.Or(x.GetName(), noBlock))
		}
	}
	return out
}

// Difference describes the copies of a file that differ from the others. It returns "" if none is
// known to.
func Difference(name string, all []*pb.ModelCopy) string {
	var odd, like, blocks []string
	for _, c := range all {
		at := fmt.Sprintf("%s (%s)", c.Node, c.Path)
		switch {
		case c.Odd:
			odd = append(odd, at)
			for _, b := range c.Differs {
				if !slices.Contains(blocks, b) {
					blocks = append(blocks, b)
				}
			}
		case c.Content != "":
			like = append(like, at)
		}
	}
	if len(odd) == 0 {
		return ""
	}
	in := ""
	if len(blocks) > 0 {
		in = " in " + clusterstate.ListSome(blocks)
	}
	fix := "copy it there again"
	if len(odd) >= len(like) {
		fix = "it is not known which copy is correct, so download the file again"
	}
	return fmt.Sprintf("the copy of %s on %s differs%s from that on %s; %s", name, clusterstate.ListSome(odd), in, clusterstate.ListSome(like), fix)
}

// CheckPlan describes the files of a plan that are known to differ, or that several nodes read and
// that were not compared yet. With unsure, there are files of the second kind.
func (c *Index) CheckPlan(p *pb.Plan) (text string, unsure bool) {
	st := c.st
	type file struct{ id, name string }
	files := []file{{p.GetModel(), p.GetModelName()}}
	for _, l := range p.GetLoras() {
		if !l.GetBrought() {
			files = append(files, file{l.GetId(), l.GetName()})
		}
	}
	for _, id := range convert.HeldFiles(p.GetRecorded()) {
		if id != p.GetModel() {
			files = append(files, file{id, st.Models[id].Value.GetName()})
		}
	}
	var nodes []string
	for _, s := range store.Seats(p) {
		if !slices.Contains(nodes, s.GetNode()) {
			nodes = append(nodes, s.GetNode())
		}
	}
	var say []string
	for _, f := range files {
		if d := Difference(f.name, c.Copies(f.id)); d != "" {
			say = append(say, d)
		}
		var unread []string
		for _, n := range nodes {
			h := st.Holders[store.NodeOf{Of: f.id, Node: n}].Value // nil: it reads others' files
			if h != nil && h.GetContent() == "" && len(nodes) > 1 {
				unread = append(unread, clusterstate.NodeName(st, n)+hashProgress(h, st.Models[f.id].Value))
			}
		}
		if len(unread) > 0 {
			unsure = true
			say = append(say, fmt.Sprintf("the copies of %s are not compared yet because the hash is missing on %s; `distorch models verify %s` compares them now", f.name, clusterstate.ListSome(unread), f.name))
		}
	}
	return strings.Join(say, "; "), unsure
}

// hashProgress describes how much of a file is hashed, or why it cannot be.
func hashProgress(h *pb.HolderRecord, m *pb.ModelRecord) string {
	switch {
	case h.GetProblem() != "":
		return " (" + plaintext.Truncate(h.GetProblem(), clusterstate.MaxMessage, "…") + ")"
	case h.GetHashedBytes() > 0 && m.GetFileBytes() > 0:
		return fmt.Sprintf(" (%d %% read)", 100*min(h.GetHashedBytes(), m.GetFileBytes())/m.GetFileBytes())
	}
	return ""
}

// WithCaveat returns the plan with a caveat in its numerics if unsure is set, because the copies of
// its files were not compared yet.
func WithCaveat(p *pb.Plan, unsure bool) *pb.Plan {
	if !unsure || p.GetNumerics() == "" {
		return p
	}
	p = proto.CloneOf(p)
	p.Numerics += ", if its nodes' files are alike, which is not known yet"
	return p
}

// majorityContent returns, for each file whose copies differ, the content that plans use.
func majorityContent(st *store.State) map[string]string {
	s := reconcile.Snapshot{}
	for id, e := range st.Nodes {
		s.Nodes = append(s.Nodes, reconcile.Node{ID: id, Name: e.Value.GetName()})
	}
	s.Holders = Holders(st)
	for name, e := range st.Plans {
		s.Plans = append(s.Plans, convert.PlanFromProto(name, e.Value))
	}
	return reconcile.Common(s)
}

// Holders converts the holder records for package reconcile, without outdated cached copies.
func Holders(st *store.State) []reconcile.Holder {
	out := make([]reconcile.Holder, 0, len(st.Holders))
	originals := indexOriginals(st)
	for of, e := range st.Holders {
		if originals.isOutdated(e.Value) {
			continue // the node copies the new file
		}
		h := reconcile.Holder{Model: of.Of, Node: of.Node, Content: e.Value.GetContent(), File: e.Value.GetFile(), Sums: e.Value.GetSums(), Cached: e.Value.GetCached()}
		for _, o := range e.Value.GetOthers() {
			h.Others = append(h.Others, o.GetContent())
		}
		h.Alike = len(e.Value.GetPaths()) - len(h.Others)
		out = append(out, h)
	}
	return out
}
