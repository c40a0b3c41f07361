// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package modelfiles

import (
	"context"
	"errors"
	"fmt"
	"strings"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"github.com/distorch/distorch/agent/weights"
	"github.com/distorch/distorch/model/naming"
	pb "github.com/distorch/distorch/proto/distorch/v1"
	"github.com/distorch/distorch/store"
)

// Fetch copies a model's files to this node for a coordinator, and announces them.
func (m *Manager) Fetch(req *pb.FetchRequest, stream grpc.ServerStreamingServer[pb.FetchProgress]) error {
	ctx := stream.Context()
	e, err := store.Get(ctx, m.cfg.Store, store.ModelKey(req.GetModel()))
	if err != nil {
		return status.Error(codes.NotFound, err.Error())
	}
	p := &pb.FetchProgress{Model: e.Value.Name, Node: m.cfg.NodeName, NodeId: m.cfg.NodeID}
	want := Ref{ID: req.GetModel(), Name: e.Value.Name, Content: req.GetContent()}
	report := func(c *pb.WeightsCopy) error {
		p.Copy = c
		m.Copies.Report(want.ID, want.Name, c)
		return stream.Send(p)
	}
	if req.GetBackground() {
		p.Path, err = m.fetchInBackground(ctx, want, e.Value.GetFileBytes(), req.GetKeep(), report)
	} else {
		p.Path, err = m.fetch(ctx, want, nil, report)
	}
	m.Copies.Report(want.ID, want.Name, nil)
	if errors.Is(err, errCopyDeleted) {
		return status.Error(codes.Aborted, err.Error())
	}
	if ctx.Err() != nil {
		return status.FromContextError(context.Cause(ctx)).Err()
	}
	m.Copies.recordResult(want, e.Value.GetFileBytes(), err)
	if err != nil {
		p.Error = strings.ToValidUTF8(strings.ReplaceAll(err.Error(), "\n", "; "), "\ufffd")
		m.log.Warn("cannot copy a model from other nodes", "model", want.Name, "error", p.Error)
	}
	return stream.Send(p)
}

// fetch copies a model's files from other nodes to this node's disk and returns their path.
// background may be nil.
func (m *Manager) fetch(ctx context.Context, want Ref, background *weights.Background, tell func(*pb.WeightsCopy) error) (path string, err error) {
	own, err := m.findLocal(ctx, Ref{ID: want.ID, Name: want.Name})
	if own != nil {
		return naming.Printable(own.Path), nil
	}
	if m.cfg.Cache == nil || m.cfg.Cache.Limit == 0 {
		return "", errors.New("models.cache is 0 on this node, so it cannot store copies; raise models.cache")
	}
	defer m.transfers.begin()()
	m.cfg.OnCopy()
	o, err := m.openRemote(ctx, want, err, background)
	if err != nil {
		return "", err
	}
	done := make(chan error, 1)
	go func() { done <- o.copy.Fetch() }()
	tick := time.NewTicker(progressInterval)
	defer tick.Stop()
	for fetched := false; !fetched; {
		select {
		case err = <-done:
			fetched = true
		case <-tick.C:
			if tellErr := tell(o.Progress()); tellErr != nil { // ctx has ended with the call
				return "", errors.Join(tellErr, <-done, o.File.Close())
			}
		}
	}
	last := o.Progress()
	if err = errors.Join(err, o.File.Close()); err != nil {
		return "", err
	}
	if err := tell(last); err != nil {
		return "", err
	}
	if err := m.rescan(context.WithoutCancel(ctx), time.Now()); err != nil {
		m.log.Warn("cannot scan the model folders", "error", err)
	}
	if own, err = m.findLocal(ctx, Ref{ID: want.ID, Name: want.Name}); own == nil {
		return "", errors.Join(fmt.Errorf("%s was copied but cannot be used", want.Name), err)
	}
	m.log.Info("model copied from other nodes", "model", want.Name, "path", own.Path, "bytes", last.CopiedBytes)
	return naming.Printable(own.Path), nil
}

// FetchByName copies a model from other nodes to this node's disk, unless it is already there,
// and returns its path. name is the model's file name.
func (m *Manager) FetchByName(ctx context.Context, name string) (path string, err error) {
	all, err := store.List(ctx, m.cfg.Store, store.Models())
	if err != nil {
		return "", err
	}
	var want Ref
	best := 0
	for _, e := range all.Entries {
		if n := naming.Match(e.Value.GetName(), name); n > best {
			want, best = Ref{ID: e.Value.GetId(), Name: e.Value.GetName()}, n
		}
	}
	if best == 0 {
		return "", fmt.Errorf("no node has a model %s", name)
	}
	return m.fetch(ctx, want, nil, func(*pb.WeightsCopy) error { return nil })
}
