// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package coordinator

import (
	"context"
	"slices"
	"time"

	"github.com/distorch/distorch/internal/backoff"
	"github.com/distorch/distorch/internal/event"
	"github.com/distorch/distorch/internal/nodename"
	pb "github.com/distorch/distorch/proto/distorch/v1"
	"github.com/distorch/distorch/store"
)

// kubernetesPollInterval is how often Kubernetes is asked for cordoned machines.
const kubernetesPollInterval = 3 * time.Second

// followKubernetesCordons drains the nodes whose machines are cordoned in Kubernetes, and lifts
// that when they are uncordoned. An operator's own cordons stay.
func (c *Coordinator) followKubernetesCordons(ctx context.Context) {
	if c.cfg.OutOfService == nil {
		return
	}
	for told := false; backoff.Sleep(ctx, kubernetesPollInterval); {
		names, err := c.cfg.OutOfService(ctx)
		if st := c.state.Latest(); err == nil && st != nil {
			err = c.syncCordons(ctx, st, names)
		}
		if err != nil && ctx.Err() == nil && !told {
			c.log.Warn("cannot list the machines that Kubernetes has cordoned; use `distorch drain` to move deployments off such a machine", "error", err)
		}
		told = err != nil
	}
}

// syncCordons writes or deletes cordons so that they match the names of the unschedulable nodes.
func (c *Coordinator) syncCordons(ctx context.Context, st *store.State, out []string) error {
	for id, e := range st.Nodes {
		name, cordon := e.Value.GetName(), st.Cordons[id]
		change, why := event.NodeDrained, "its machine is cordoned in Kubernetes"
		var err error
		switch gone := slices.Contains(out, name); {
		case gone && cordon.Value == nil:
			_, err = store.Put(ctx, c.cfg.Store, store.CordonKey(id), &pb.CordonRecord{Name: name, Drain: true, SinceUnix: time.Now().Unix(), Kubernetes: true})
		case !gone && cordon.Value.GetKubernetes():
			change, why = event.NodeUncordoned, "its machine was uncordoned in Kubernetes"
			err = store.Delete(ctx, c.cfg.Store, store.CordonKey(id), cordon.Revision)
		default:
			continue
		}
		if err != nil {
			return err
		}
		c.cfg.Events.Emit(event.NodeChanged{On: nodename.Of(name, id), Change: change, Why: why})
	}
	return nil
}
