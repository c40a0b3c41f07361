// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package agent

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"maps"
	"slices"
	"strings"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/types/known/durationpb"

	"github.com/distorch/distorch/agent/catalog"
	"github.com/distorch/distorch/agent/content"
	"github.com/distorch/distorch/agent/weights"
	"github.com/distorch/distorch/model/arch"
	"github.com/distorch/distorch/model/checkpoint"
	"github.com/distorch/distorch/model/naming"
	"github.com/distorch/distorch/model/quantised"
	pb "github.com/distorch/distorch/proto/distorch/v1"
	"github.com/distorch/distorch/store"
	"github.com/distorch/distorch/transport"
	"github.com/distorch/distorch/transport/identity"
	"github.com/distorch/distorch/transport/node"
)

// asked is a model or LoRA that a plan wants.
type asked struct {
	id, name string
	content  string // empty: any
}

// origin is where a checkpoint is read from: a file of this node, or those of others.
type origin struct {
	file      checkpoint.File
	stamp     checkpoint.Stamp // of files on this node's disk
	bytes     fileBytes
	announced string         // the state that this node's files were announced in
	entry     *catalog.Entry // nil: other nodes' files
	copy      *weights.Copy
}

// origin opens a checkpoint: a file of this node or, where it has none, of others.
func (a *Agent) origin(ctx context.Context, want asked) (*origin, error) {
	a.removeOutdatedCopies(ctx, want)
	entry, err := a.checkpoint(ctx, want)
	if entry == nil {
		return a.elsewhere(ctx, want, err)
	}
	if a.cfg.Copied != nil {
		a.cfg.Copied.Use(entry.Path)
	}
	o := &origin{entry: entry, bytes: a.copies.bytesNow(entry.Path), announced: markOfAll(a.copies.of(a.folders.Listing().Models()[want.id]))}
	if o.stamp, err = checkpoint.StampOf(entry.Path); err != nil {
		return nil, err
	}
	if err := unchanged(entry); err != nil {
		return nil, changedFile(err, o.announced)
	}
	o.file, err = checkpoint.Open(entry.Path)
	return o, changedFile(err, o.announced)
}

// removeOutdatedCopies deletes cached copies of a model that have other content than the plan
// wants. Their original was replaced by a file with the same id.
func (a *Agent) removeOutdatedCopies(ctx context.Context, want asked) {
	for _, e := range a.folders.Listing().Models()[want.id] {
		if _, other := a.copies.holds(e.Path, want.content); !other || !a.cfg.Copied.Holds(e.Path) {
			continue
		}
		if err := errors.Join(a.cfg.Copied.Remove(e.Path), a.look(ctx, time.Now())); err != nil {
			a.log.Warn("cannot remove the cached copy of a replaced file", "path", e.Path, "error", err)
		}
	}
}

// elsewhere opens a checkpoint in other nodes' files. own is what is wrong with this
// node's: a folder that is not there does not matter where others have the file.
func (a *Agent) elsewhere(ctx context.Context, want asked, own error) (*origin, error) {
	if _, unseen := errors.AsType[*unseenError](own); own != nil && !unseen {
		return nil, own
	}
	sums, known, ids, err := a.sums(ctx, want)
	if err != nil {
		return nil, errors.Join(own, err)
	}
	o := &origin{bytes: fileBytes{"sums " + sums, sums}, stamp: checkpoint.Stamp{}} // it has no files here that change
	a.log.Info("weights are read from other nodes", "model", want.name, "node_ids", ids)
	o.copy, o.file, err = weights.Open(ctx, weights.Config{Transport: a.node.Host(), Shelf: a.cfg.Copied, Node: a.named(), Events: a.cfg.Events, Log: a.log}, weights.Want{
		Model: want.id, Name: want.name, Sums: sums, Content: known,
		Peers: func(ctx context.Context) ([]weights.Peer, error) { return a.givers(ctx, want.id, sums) },
	})
	if err != nil {
		return nil, errors.Join(own, err)
	}
	return o, nil
}

// sums are those of the files that most other nodes have of what is wanted, with their
// content.
func (a *Agent) sums(ctx context.Context, want asked) (sums, known string, nodes []string, err error) {
	all, err := store.List(ctx, a.cfg.Store, store.Holders(want.id))
	if err != nil {
		return "", "", nil, err
	}
	holders := make([]*pb.HolderRecord, len(all.Entries))
	for i, e := range all.Entries {
		holders[i] = e.Value
	}
	sums, nodes, err = choose(holders, want)
	for _, h := range holders {
		if h.Sums == sums {
			known = h.Content
		}
	}
	return sums, known, nodes, err
}

// choose is sums of these holders.
func choose(holders []*pb.HolderRecord, want asked) (sums string, nodes []string, err error) {
	have, unread := map[string][]string{}, 0
	for _, h := range holders {
		switch {
		case h.Sums == "":
			unread++
		case want.content == "" || h.Content == want.content:
			have[h.Sums] = append(have[h.Sums], h.Node)
		}
	}
	if len(have) == 0 {
		what := "no other node has one either; put the file into a folder that --models names"
		if unread > 0 {
			what = "the nodes that have one have not read it whole yet; wait, or have them do it now: distorch models verify " + want.name
		}
		return "", nil, fmt.Errorf("no file of %s (%.12s) in models.dirs, and %s", want.name, want.id, what)
	}
	best := slices.MaxFunc(slices.Sorted(maps.Keys(have)), func(a, b string) int { return cmp.Compare(len(have[a]), len(have[b])) })
	return best, have[best], nil
}

// givers are the nodes that have a model's files with these sums now.
func (a *Agent) givers(ctx context.Context, model, sums string) (out []weights.Peer, err error) {
	holders, err := store.List(ctx, a.cfg.Store, store.Holders(model))
	if err != nil {
		return nil, err
	}
	members, err := a.members(ctx)
	if err != nil {
		return nil, err
	}
	for _, m := range members {
		if slices.ContainsFunc(holders.Entries, func(e store.Entry[*pb.HolderRecord]) bool { return e.Value.Node == m.Id && e.Value.Sums == sums }) {
			out = append(out, weights.Peer{ID: transport.NodeID(m.Id), Name: m.Name, Address: m.Address})
		}
	}
	return out, nil
}

// settle says whether a file of this node is still the one that was announced. What was
// opened from other nodes' once more goes on being read.
func (o *origin) settle() error {
	if o.copy != nil {
		o.copy.Keep()
		return nil
	}
	return unchanged(o.entry)
}

// end closes the file after a load, which may have failed.
func (o *origin) end(err error) error {
	if o.copy != nil && err == nil {
		o.copy.Keep()
	}
	return errors.Join(o.fault(err), o.file.Close())
}

// fault is err with the state of the file that it is about.
func (o *origin) fault(err error) error {
	return changedFile(err, o.announced)
}

// ahead has what stages are going to read come before they do; nil for a file of this
// node. source is where the checkpoint has weights.
func (o *origin) ahead(source func(weight string) arch.Source) func([]string) {
	if o.copy == nil {
		return nil
	}
	layer := func(tensor string) string { return tensor[:strings.LastIndexByte(tensor, '.')+1] }
	return func(names []string) {
		of := map[string][]checkpoint.Tensor{}
		for _, t := range checkpoint.Raw(o.file) {
			of[layer(t.Name)] = append(of[layer(t.Name)], t)
		}
		var all []checkpoint.Tensor
		for _, weight := range names {
			for _, s := range source(weight).Slices {
				key := layer(quantised.Plain(s.Tensor))
				all = append(all, of[key]...)
				delete(of, key)
			}
		}
		o.copy.Ahead(all)
	}
}

// progress is what comes from other nodes; nil where nothing does.
func (o *origin) progress() *pb.WeightsCopy {
	if o.copy == nil {
		return nil
	}
	p := o.copy.Progress()
	out := &pb.WeightsCopy{CopiedBytes: uint64(p.Copied), TotalBytes: uint64(p.Total), From: p.From, Wrong: p.Wrong}
	if p.Left > 0 {
		out.Left = durationpb.New(p.Left)
	}
	return out
}

// Share gives another agent this node's files of a model.
func (s *nodeService) Share(req *pb.ShareRequest, stream grpc.ServerStreamingServer[pb.ShareResponse]) error {
	caller, role, err := node.PeerFrom(stream.Context())
	if err != nil {
		return status.Error(codes.Unauthenticated, err.Error())
	}
	if role != string(identity.RoleAgent) {
		return status.Errorf(codes.PermissionDenied, "a node gives its models' files to agents, not to %s with the role %s", caller, role)
	}
	a := s.agent
	g := weights.Giver{Transport: a.node.Host(), Hello: a.hello(), Find: a.copies.find, Doubt: func(model, sums string) {
		if path := a.copies.doubt(model, sums); path != "" {
			a.log.Warn("another node got other bytes of a file than its record names; it is read whole again", "path", path, "node_id", caller)
			a.tellCopies(context.WithoutCancel(stream.Context()), model)
		}
	}}
	return g.Serve(req, stream, caller)
}

// isWanted says whether a deployment has a model or LoRA.
func (c *copies) isWanted(model string) bool {
	c.mu.Lock()
	defer c.mu.Unlock()
	return c.wanted[model]
}

// find is a file by its sums.
func (c *copies) find(model, sums string) (string, *content.Content, bool) {
	c.mu.Lock()
	defer c.mu.Unlock()
	for _, s := range c.files {
		if s.model == model && s.sums == sums && sums != "" {
			return s.path, s.known, true
		}
	}
	return "", nil, false
}

// doubtEvery is how often a file is read again because of what others say: one with
// broken memory, or a bad will, would keep it from ever being given.
const doubtEvery = time.Hour

// doubt has a file read again by whose sums somebody got other bytes, and says which.
func (c *copies) doubt(model, sums string) (path string) {
	c.mu.Lock()
	defer c.mu.Unlock()
	for _, s := range c.files {
		if s.model == model && s.sums == sums && sums != "" && (s.doubted.IsZero() || time.Since(s.doubted) >= doubtEvery) {
			s.doubted = time.Now()
			s.learn(nil)
			c.poke()
			return naming.Printable(s.path)
		}
	}
	return ""
}
