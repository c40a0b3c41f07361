// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package coordinator

import (
	"bytes"
	"cmp"
	"context"
	"errors"
	"fmt"
	"slices"
	"strings"
	"sync"
	"sync/atomic"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/proto"

	"github.com/distorch/distorch/coordinator/reconcile"
	"github.com/distorch/distorch/internal/plaintext"
	pb "github.com/distorch/distorch/proto/distorch/v1"
	"github.com/distorch/distorch/store"
)

// comparison is what is known of all nodes' files in one state of the cluster.
type comparison struct {
	st        *store.State
	holders   map[string][]string // ids of nodes, by file
	originals originals
	common    map[string]string // content that counts, by file; of those that differ
}

// comparer caches the index of the last state. It is safe for concurrent use, and its zero value is ready.
type comparer struct{ last atomic.Pointer[comparison] }

// compare looks at the files of a state. The last one is kept.
func (c *comparer) compare(st *store.State) *comparison {
	if last := c.last.Load(); last != nil && last.st == st {
		return last
	}
	out := &comparison{st: st, holders: map[string][]string{}, originals: indexOriginals(st)}
	contents, differ := map[string]string{}, false
	for of, e := range st.Holders {
		if out.originals.isRenamed(e.Value) || out.originals.isOutdated(e.Value) {
			continue
		}
		out.holders[of.Of] = append(out.holders[of.Of], of.Node)
		if now := e.Value.GetContent(); now != "" {
			was, known := contents[of.Of]
			differ = differ || known && was != now || len(e.Value.GetOthers()) > 0
			contents[of.Of] = now
		}
	}
	if differ {
		out.common = common(st)
	}
	c.last.Store(out)
	return out
}

// copies are the files of a model or LoRA on the nodes that are there, by name
// of node. Files of one node that are not known to differ are one copy.
func (c *comparison) copies(file string) []*pb.ModelCopy {
	common := c.common[file]
	var out []*pb.ModelCopy
	blocks := map[*pb.ModelCopy][]*pb.ContentBlock{}
	var right []*pb.ContentBlock
	for _, n := range c.holders[file] {
		h := c.st.Holders[store.NodeOf{Of: file, Node: n}].Value
		first := &pb.ModelCopy{
			Node: nodeName(c.st, n), NodeId: n, Path: h.GetPath(), Content: h.GetContent(), HashedBytes: h.GetHashedBytes(), Problem: short(h.GetProblem(), maxMessage),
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
		first.Paths = slices.DeleteFunc(slices.Clone(paths(c.st, h)), func(p string) bool { return other[p] })
		for _, copy := range all {
			if common != "" && copy.Content == common {
				right = blocks[copy]
			}
		}
		out = append(out, all...)
	}
	for _, copy := range out {
		if right != nil && copy.Content != "" && copy.Content != common {
			copy.Odd, copy.Differs = true, unlike(blocks[copy], right)
		}
	}
	slices.SortStableFunc(out, func(a, b *pb.ModelCopy) int { return cmp.Compare(a.Node, b.Node) })
	return out
}

// noBlock is what of a model is of no block.
const noBlock = "head or tail"

// unlike names the blocks that two copies have unlike.
func unlike(a, b []*pb.ContentBlock) []string {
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

// some lists three names and counts the others.
func some(names []string) string { return plaintext.ListAnd(names, 3) }

// difference says which copies of a file are not like the others, and in what;
// empty where none is known to be.
func difference(name string, all []*pb.ModelCopy) string {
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
		in = " in " + some(blocks)
	}
	mend := "copy it there again"
	if len(odd) >= len(like) {
		mend = "which is right cannot be told, so fetch the file anew"
	}
	return fmt.Sprintf("the copy of %s on %s differs%s from that on %s; %s", name, some(odd), in, some(like), mend)
}

// plan is what is to be said of the files that a plan's nodes read: of
// those that are known to differ and, where several nodes read one, of those
// that nobody has compared yet. unsure says that of the latter there are some.
func (c *comparison) plan(p *pb.Plan) (text string, unsure bool) {
	st := c.st
	type file struct{ id, name string }
	files := []file{{p.GetModel(), p.GetModelName()}}
	for _, l := range p.GetLoras() {
		if !l.GetBrought() {
			files = append(files, file{l.GetId(), l.GetName()})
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
		if d := difference(f.name, c.copies(f.id)); d != "" {
			say = append(say, d)
		}
		var unread []string
		for _, n := range nodes {
			h := st.Holders[store.NodeOf{Of: f.id, Node: n}].Value // nil: it reads others' files
			if h != nil && h.GetContent() == "" && len(nodes) > 1 {
				unread = append(unread, nodeName(st, n)+reading(h, st.Models[f.id].Value))
			}
		}
		if len(unread) > 0 {
			unsure = true
			say = append(say, fmt.Sprintf("the copies of %s are not compared yet, %s is missing; `distorch models verify %s` does it now", f.name, some(unread), f.name))
		}
	}
	return strings.Join(say, "; "), unsure
}

// reading says how far a file is read, or why it cannot be.
func reading(h *pb.HolderRecord, m *pb.ModelRecord) string {
	switch {
	case h.GetProblem() != "":
		return " (" + short(h.GetProblem(), maxMessage) + ")"
	case h.GetHashedBytes() > 0 && m.GetFileBytes() > 0:
		return fmt.Sprintf(" (%d %% read)", 100*min(h.GetHashedBytes(), m.GetFileBytes())/m.GetFileBytes())
	}
	return ""
}

// withCopies says in a plan's numerics what its bits rest on while the copies of
// its files are not compared.
func withCopies(p *pb.Plan, unsure bool) *pb.Plan {
	if !unsure || p.GetNumerics() == "" {
		return p
	}
	p = proto.CloneOf(p)
	p.Numerics += ", if its nodes' files are alike, which is not known yet"
	return p
}

// common is which content counts, by file, where copies differ.
func common(st *store.State) map[string]string {
	s := reconcile.Snapshot{}
	for id, e := range st.Nodes {
		s.Nodes = append(s.Nodes, reconcile.Node{ID: id, Name: e.Value.GetName()})
	}
	s.Holders = holdersFromProto(st)
	for name, e := range st.Plans {
		s.Plans = append(s.Plans, planFromProto(name, e.Value))
	}
	return reconcile.Common(s)
}

func holdersFromProto(st *store.State) []reconcile.Holder {
	out := make([]reconcile.Holder, 0, len(st.Holders))
	originals := indexOriginals(st)
	for of, e := range st.Holders {
		if originals.isOutdated(e.Value) {
			continue // the node copies the new file
		}
		h := reconcile.Holder{Model: of.Of, Node: of.Node, Content: e.Value.GetContent(), File: e.Value.GetFile(), Sums: e.Value.GetSums()}
		for _, o := range e.Value.GetOthers() {
			h.Others = append(h.Others, o.GetContent())
		}
		h.Alike = len(e.Value.GetPaths()) - len(h.Others)
		out = append(out, h)
	}
	return out
}

// Hash has every holder of a model read its file whole and tells how far they
// are.
func (c *Coordinator) Hash(req *pb.HashRequest, stream grpc.ServerStreamingServer[pb.HashProgress]) error {
	ctx := stream.Context()
	st, err := c.read(ctx)
	if err != nil {
		return err
	}
	id := req.GetModel()
	if _, ok := st.Models[id]; !ok {
		if id, err = resolve(st, kindModel, req.GetModel()); err != nil {
			return toStatus(err)
		}
	}
	if c.cfg.Hash == nil {
		return toStatus(&InvalidError{errUnconfigured})
	}
	var mu sync.Mutex // of the stream
	send := func(p *pb.HashProgress) error {
		mu.Lock()
		defer mu.Unlock()
		return stream.Send(p)
	}
	var wg sync.WaitGroup
	for of := range st.Holders {
		n := st.Nodes[of.Node].Value
		if of.Of != id || n == nil {
			continue
		}
		wg.Go(func() {
			err := c.agents.Hash(ctx, n.GetAddress(), n.GetId(), &pb.HashRequest{Model: id}, send)
			if status.Code(err) == codes.Unimplemented {
				err = errors.New("its distorch is of an older version, which cannot read files whole; update it")
			}
			if err != nil && ctx.Err() == nil {
				_ = send(&pb.HashProgress{Model: id, Node: n.GetName(), Path: st.Holders[of].Value.GetPath(), Error: short(err.Error(), maxMessage)}) // the stream's end says so too
			}
		})
	}
	wg.Wait()
	return toStatus(context.Cause(ctx))
}
