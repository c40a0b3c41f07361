// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package modelfiles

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
	"google.golang.org/protobuf/types/known/durationpb"

	"github.com/distorch/distorch/agent/catalog"
	"github.com/distorch/distorch/agent/weights"
	"github.com/distorch/distorch/internal/base/nodename"
	"github.com/distorch/distorch/model/arch"
	"github.com/distorch/distorch/model/checkpoint"
	"github.com/distorch/distorch/model/quantised"
	pb "github.com/distorch/distorch/proto/distorch/v1"
	"github.com/distorch/distorch/store"
	"github.com/distorch/distorch/transport"
)

// Ref identifies a model or LoRA that a plan needs.
type Ref struct {
	ID, Name string
	Content  string // content hash; empty accepts any
}

// loraPrefix begins the Ref.Name of a LoRA, for messages.
const loraPrefix = "LoRA "

// Source is an open checkpoint: a local file, or a stream from other nodes.
type Source struct {
	File      checkpoint.File
	Stamp     checkpoint.Stamp // of the local files
	Version   Version
	announced string         // mark of the local files when they were announced
	entry     *catalog.Entry // nil if the checkpoint comes from other nodes
	copy      *weights.Copy
}

// Open opens a checkpoint from a local file, or from other nodes if there is none.
func (m *Manager) Open(ctx context.Context, want Ref) (*Source, error) {
	m.removeOutdatedCopies(ctx, want)
	entry, err := m.findLocal(ctx, want)
	if entry == nil {
		return m.openRemote(ctx, want, err, nil)
	}
	if m.cfg.Cache != nil {
		m.cfg.Cache.Use(entry.Path)
	}
	o := &Source{entry: entry, Version: m.hashes.version(entry.Path), announced: markOfAll(m.hashes.statesOf(m.folders.Listing().Models()[want.ID]))}
	if o.Stamp, err = checkpoint.StampOf(entry.Path); err != nil {
		return nil, err
	}
	if err := checkUnchanged(entry); err != nil {
		return nil, changedFile(err, o.announced)
	}
	o.File, err = checkpoint.OpenFrom(entry.Path, m.reads.open)
	return o, changedFile(err, o.announced)
}

// removeOutdatedCopies deletes cached copies of a model that have other content than the plan
// wants. Their original was replaced by a file with the same id.
func (m *Manager) removeOutdatedCopies(ctx context.Context, want Ref) {
	for _, e := range m.folders.Listing().Models()[want.ID] {
		if _, other := m.hashes.matches(e.Path, want.Content); !other || !m.cfg.Cache.Holds(e.Path) {
			continue
		}
		if err := errors.Join(m.cfg.Cache.Remove(e.Path), m.rescan(ctx, time.Now())); err != nil {
			m.log.Warn("cannot remove the cached copy of a replaced file", "path", e.Path, "error", err)
		}
	}
}

// openRemote opens a checkpoint on other nodes. own is the error of the local search. An
// unreadable folder does not matter if other nodes have the file. background may be nil.
func (m *Manager) openRemote(ctx context.Context, want Ref, own error, background *weights.Background) (*Source, error) {
	if _, unseen := errors.AsType[*incompleteScanError](own); own != nil && !unseen {
		return nil, own
	}
	sums, known, ids, err := m.findSums(ctx, want)
	if err != nil {
		return nil, errors.Join(own, err)
	}
	o := &Source{Version: Version{"sums " + sums, sums}, Stamp: checkpoint.Stamp{}} // it has no files here that change
	m.log.Info("weights are read from other nodes", "model", want.Name, "node_ids", ids)
	o.copy, o.File, err = weights.Open(ctx, weights.Config{Transport: m.cfg.Transport(), Shelf: m.cfg.Cache, Node: nodename.Of(m.cfg.NodeName, m.cfg.NodeID), Events: m.cfg.Events, Log: m.log, Background: background}, weights.Want{
		Model: want.ID, Name: want.Name, Sums: sums, Content: known,
		Peers: func(ctx context.Context) ([]weights.Peer, error) { return m.holdersOf(ctx, want.ID, sums) },
	})
	if err != nil {
		return nil, errors.Join(own, err)
	}
	return o, nil
}

// findSums returns the checksum id and the content id of the most common copy of a model, and the
// nodes that hold it.
func (m *Manager) findSums(ctx context.Context, want Ref) (sums, known string, nodes []string, err error) {
	all, err := store.List(ctx, m.cfg.Store, store.Holders(want.ID))
	if err != nil {
		return "", "", nil, err
	}
	holders := make([]*pb.HolderRecord, len(all.Entries))
	for i, e := range all.Entries {
		holders[i] = e.Value
	}
	sums, nodes, err = mostCommonSums(holders, want)
	for _, h := range holders {
		if h.Sums == sums {
			known = h.Content
		}
	}
	return sums, known, nodes, err
}

// mostCommonSums returns the checksum id that most holders of the wanted content share, and their
// nodes.
func mostCommonSums(holders []*pb.HolderRecord, want Ref) (sums string, nodes []string, err error) {
	have, unread := map[string][]string{}, 0
	for _, h := range holders {
		switch {
		case h.Sums == "":
			unread++
		case want.Content == "" || h.Content == want.Content:
			have[h.Sums] = append(have[h.Sums], h.Node)
		}
	}
	if len(have) == 0 {
		what := "no other node has one either; put the file into a folder that --models names"
		if unread > 0 {
			what = "the nodes that have one have not hashed it yet; wait, or hash it now: distorch models verify " + want.Name
		}
		return "", nil, fmt.Errorf("no file of %s (%.12s) in models.dirs, and %s", want.Name, want.ID, what)
	}
	best := slices.MaxFunc(slices.Sorted(maps.Keys(have)), func(a, b string) int { return cmp.Compare(len(have[a]), len(have[b])) })
	return best, have[best], nil
}

// holdersOf returns the registered nodes that hold a model with the given checksums.
func (m *Manager) holdersOf(ctx context.Context, model, sums string) (out []weights.Peer, err error) {
	holders, err := store.List(ctx, m.cfg.Store, store.Holders(model))
	if err != nil {
		return nil, err
	}
	members, err := m.cfg.OtherNodes(ctx)
	if err != nil {
		return nil, err
	}
	for _, n := range members {
		if slices.ContainsFunc(holders.Entries, func(e store.Entry[*pb.HolderRecord]) bool { return e.Value.Node == n.Id && e.Value.Sums == sums }) {
			out = append(out, weights.Peer{ID: transport.NodeID(n.Id), Name: n.Name, Address: n.Address})
		}
	}
	return out, nil
}

// settle returns an error if a local file has changed since its announcement. For a remote
// checkpoint it lets the transfer outlive the load.
func (o *Source) settle() error {
	if o.copy != nil {
		o.copy.Keep()
		return nil
	}
	return checkUnchanged(o.entry)
}

// Close closes the checkpoint after a load that ended with err, which may be nil.
func (o *Source) Close(err error) error {
	if o.copy != nil && err == nil {
		o.copy.Keep()
	}
	return errors.Join(o.annotate(err), o.File.Close())
}

// annotate adds the file's version to an error about a changed file.
func (o *Source) annotate(err error) error {
	return changedFile(err, o.announced)
}

// Prefetcher returns a function that prefetches the named weights from other nodes, or nil for a
// local file. source locates a weight in the checkpoint.
func (o *Source) Prefetcher(source func(weight string) arch.Source) func([]string) {
	if o.copy == nil {
		return nil
	}
	layer := func(tensor string) string { return tensor[:strings.LastIndexByte(tensor, '.')+1] }
	return func(names []string) {
		of := map[string][]checkpoint.Tensor{}
		for _, t := range checkpoint.Raw(o.File) {
			of[layer(t.Name)] = append(of[layer(t.Name)], t)
		}
		var all []checkpoint.Tensor
		for _, weight := range names {
			for _, s := range source(weight).Slices {
				key := layer(quantised.OriginalName(s.Tensor))
				all = append(all, of[key]...)
				delete(of, key)
			}
		}
		o.copy.Ahead(all)
	}
}

// Progress returns the state of the transfer from other nodes, or nil for a local file.
func (o *Source) Progress() *pb.WeightsCopy {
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

// Share streams this node's files of a model to another agent.
func (m *Manager) Share(req *pb.ShareRequest, stream grpc.ServerStreamingServer[pb.ShareResponse], caller string) error {
	g := weights.Giver{Transport: m.cfg.Transport(), Hello: m.cfg.Hello(), Find: m.hashes.find, Doubt: func(model, sums string) {
		if path := m.hashes.invalidate(model, sums); path != "" {
			m.log.Warn("a peer reported a checksum mismatch; hashing the file again", "path", path, "node_id", caller)
			m.announceHashes(context.WithoutCancel(stream.Context()), model)
		}
	}}
	g.IsReading = m.reads.isActive
	return g.Serve(req, stream, caller)
}

// OpenLoRA opens a LoRA from a local folder, from other nodes or, if a client uploaded it, from a
// coordinator. stamp covers the files that may change. Call end after closing the file. It returns
// an error if the file has changed since its announcement.
func (m *Manager) OpenLoRA(ctx context.Context, l *pb.LoRA) (f checkpoint.File, stamp checkpoint.Stamp, end func() error, err error) {
	if !l.Brought || len(m.folders.Listing().Models()[l.Id]) > 0 {
		o, err := m.Open(ctx, Ref{l.Id, loraPrefix + l.Name, l.Content})
		if err == nil {
			return o.File, o.Stamp, o.settle, nil
		}
		if !l.Brought {
			return nil, nil, nil, err
		}
	}
	if m.cfg.Uploads == nil {
		return nil, nil, nil, fmt.Errorf("LoRA %s was uploaded by a client, but this agent cannot download files from a coordinator", l.Id)
	}
	path, release, err := m.cfg.Uploads.File(ctx, l.Id)
	if err != nil {
		return nil, nil, nil, err
	}
	end = func() error { release(); return nil }
	if f, err = checkpoint.Open(path); err != nil {
		return nil, nil, nil, errors.Join(err, end())
	}
	return f, nil, end, nil // what a client brought never changes, and may be dropped once it is open
}
