// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package copier

import (
	"cmp"
	"context"
	"crypto/sha256"
	"encoding/hex"
	"fmt"
	"maps"
	"slices"
	"strings"
	"time"

	"github.com/distorch/distorch/coordinator/internal/copyplan"
	pb "github.com/distorch/distorch/proto/distorch/v1"
	"github.com/distorch/distorch/store"
)

const (
	// MaxRequestFiles bounds the files of one request.
	MaxRequestFiles = 32
	// maxRequests bounds the open requests for one node. A further one replaces the oldest.
	maxRequests = 16
	// requestLifetime ends a request whose copies keep failing, or whose node has left.
	requestLifetime = 24 * time.Hour
)

// Request has the leader copy files to a node, although no deployment uses them yet. It writes nothing if the node
// has all of them or accepts no background copies, or if the same request is open.
func Request(ctx context.Context, s *store.Store, st *store.State, node string, files []string) (isNew bool, err error) {
	digest := sha256.Sum256([]byte(strings.Join(files, " ")))
	key := store.NodeOf{Of: hex.EncodeToString(digest[:8]), Node: node}
	isMissing := func(id string) bool { return !hasFile(st, node, id) && hasOriginal(st, id) }
	isOpen := st.CopyRequests[key].Value != nil
	if isOpen || !st.Nodes[node].Value.GetBackgroundCopies() || !slices.ContainsFunc(files, isMissing) {
		return false, nil
	}
	if open := listRequests(st, node); len(open) >= maxRequests {
		oldest := open[len(open)-1]
		if err := store.Expire(ctx, s, store.CopyRequestKey(oldest.Of, node), st.CopyRequests[oldest].Revision); err != nil {
			return false, fmt.Errorf("replace the oldest request for copies: %w", err)
		}
	}
	err = store.PutFor(ctx, s, store.CopyRequestKey(key.Of, node), &pb.CopyRequest{Files: files}, requestLifetime)
	return err == nil, err
}

// listRequests returns the keys of the open requests for a node, the latest first.
func listRequests(st *store.State, node string) []store.NodeOf {
	keys := slices.DeleteFunc(slices.Collect(maps.Keys(st.CopyRequests)), func(k store.NodeOf) bool { return k.Node != node })
	slices.SortFunc(keys, func(a, b store.NodeOf) int {
		return cmp.Compare(st.CopyRequests[b].Revision, st.CopyRequests[a].Revision)
	})
	return keys
}

// requestedModels returns each open request as a model that only its node can run.
func requestedModels(st *store.State) (out []copyplan.Model) {
	for _, id := range slices.Sorted(maps.Keys(st.Nodes)) {
		n := st.Nodes[id].Value
		for _, key := range listRequests(st, id) {
			e := st.CopyRequests[key]
			m := copyplan.Model{Files: e.Value.GetFiles(), LastUsed: e.Revision, IsDiffusion: true}
			if isAvailable(st, n) {
				m.Nodes = []copyplan.Node{{ID: id, CanCopy: n.GetBackgroundCopies()}}
			}
			out = append(out, m)
		}
	}
	return out
}

// endRequests deletes the requests that have no file left to copy. The next round repeats a failed deletion.
func (c *Copier) endRequests(ctx context.Context, st *store.State) {
	for key, e := range st.CopyRequests {
		isPending := func(id string) bool {
			return c.held[copyplan.Transfer{File: id, Node: key.Node}] < e.Revision && hasOriginal(st, id)
		}
		if slices.ContainsFunc(e.Value.GetFiles(), isPending) {
			continue
		}
		if err := c.cfg.EndRequest(ctx, key); err != nil {
			c.cfg.Log.Debug("cannot delete a request for copies", "error", err)
			return
		}
	}
}

func hasFile(st *store.State, node, file string) bool {
	return slices.Contains(describeFile(st, file).Holders, node)
}

// hasOriginal reports whether a file is in a model folder of some node.
func hasOriginal(st *store.State, file string) bool {
	for node := range st.Nodes {
		if h := st.Holders[store.NodeOf{Of: file, Node: node}].Value; h != nil && !h.GetCached() {
			return true
		}
	}
	return false
}
