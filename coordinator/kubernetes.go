// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package coordinator

import (
	"context"
	"log/slog"
	"slices"
	"time"

	"github.com/distorch/distorch/coordinator/internal/clusterstate"
	"github.com/distorch/distorch/internal/base/backoff"
	"github.com/distorch/distorch/internal/base/nodename"
	"github.com/distorch/distorch/internal/event"
	pb "github.com/distorch/distorch/proto/distorch/v1"
	"github.com/distorch/distorch/store"
)

// kubernetesPollInterval is how often Kubernetes is asked for cordoned machines.
const kubernetesPollInterval = 3 * time.Second

// kubernetesCordons copies the cordons of Kubernetes into the store.
type kubernetesCordons struct {
	store        *store.Store
	state        *clusterstate.Follower
	outOfService func(context.Context) ([]string, error) // nil outside Kubernetes
	events       event.Sink
	log          *slog.Logger
}

// follow drains the nodes whose machines are cordoned in Kubernetes, and lifts
// that when they are uncordoned. An operator's own cordons stay.
func (k *kubernetesCordons) follow(ctx context.Context) {
	if k.outOfService == nil {
		return
	}
	for told := false; backoff.Sleep(ctx, kubernetesPollInterval); {
		names, err := k.outOfService(ctx)
		if st := k.state.Latest(); err == nil && st != nil {
			err = k.syncCordons(ctx, st, names)
		}
		if err != nil && ctx.Err() == nil && !told {
			k.log.Warn("cannot list the machines that Kubernetes has cordoned; use `distorch drain` to move deployments off such a machine", "error", err)
		}
		told = err != nil
	}
}

// syncCordons writes or deletes cordons so that they match the names of the unschedulable nodes.
func (k *kubernetesCordons) syncCordons(ctx context.Context, st *store.State, out []string) error {
	for id, e := range st.Nodes {
		name, cordon := e.Value.GetName(), st.Cordons[id]
		change, why := event.NodeDrained, "its machine is cordoned in Kubernetes"
		var err error
		switch gone := slices.Contains(out, name); {
		case gone && cordon.Value == nil:
			_, err = store.Put(ctx, k.store, store.CordonKey(id), &pb.CordonRecord{Name: name, Drain: true, SinceUnix: time.Now().Unix(), Kubernetes: true})
		case !gone && cordon.Value.GetKubernetes():
			change, why = event.NodeUncordoned, "its machine was uncordoned in Kubernetes"
			err = store.Delete(ctx, k.store, store.CordonKey(id), cordon.Revision)
		default:
			continue
		}
		if err != nil {
			return err
		}
		k.events.Emit(event.NodeChanged{On: nodename.Of(name, id), Change: change, Why: why})
	}
	return nil
}
