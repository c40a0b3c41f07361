// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package directory

import (
	"cmp"
	"context"
	"fmt"
	"net"
	"slices"
	"sync"
	"time"

	"github.com/distorch/distorch/internal/base/backoff"
)

const (
	// searchDelay precedes each search during a connection attempt. A cluster at its known address answers sooner.
	searchDelay            = 2 * time.Second
	connectionCheckTimeout = 2 * time.Second
	// warnAfterSearches is the number of failed searches before a warning. A restart takes fewer.
	warnAfterSearches = 3
)

// Find looks for a lost cluster at the addresses from Config.Search, and then at the known ones. It saves
// only the answer of a coordinator with the cluster's certificate. Its error says what to type.
func (k *Keeper) Find(ctx context.Context) error {
	if k.cfg.Search == nil || k.cfg.Beside {
		return nil
	}
	known, err := k.cfg.Dir.Cluster()
	if err != nil {
		return err
	}
	result := "mDNS found no other address"
	if found := k.cfg.Search(ctx); len(found) > 0 {
		if err = k.renewFrom(ctx, found); err == nil {
			return nil
		}
		result = fmt.Sprintf("the other addresses failed too (%.400s)", err)
	}
	if k.renewFrom(ctx, known.Coordinators) == nil {
		return nil
	}
	last := cmp.Or(known.Coordinators...)
	_, port, _ := net.SplitHostPort(last)
	return fmt.Errorf("no coordinator of this cluster answers at %s, and %s; start `distorch up` on its machine, or, if it runs at a new IP address, restart this agent with --coordinator IP:%s", last, result, cmp.Or(port, "PORT"))
}

// FindDuring calls connect, and searches for the cluster if that is slow or fails. connect reports whether its
// result is final. If the cluster has moved, FindDuring cancels connect and calls it once more. Without a final
// result, it returns the error of the last search.
func (k *Keeper) FindDuring(ctx context.Context, connect func(context.Context) (isFinal bool)) (lost error) {
	before, err := k.cfg.Dir.Cluster()
	if err != nil || k.cfg.Search == nil || k.cfg.Beside {
		connect(ctx)
		return err
	}
	searchCtx, stopSearch := context.WithCancel(ctx)
	defer stopSearch()
	attempt, stopAttempt := context.WithCancel(ctx)
	var hasMoved bool
	var searching sync.WaitGroup
	searching.Go(func() {
		// The first search also follows an attempt that fails at once.
		for wait := searchCtx; !hasMoved && backoff.Sleep(wait, searchDelay); wait = attempt {
			lost = k.Find(searchCtx)
			now, err := k.cfg.Dir.Cluster()
			hasMoved = err == nil && !slices.Equal(now.Etcd, before.Etcd)
		}
		stopAttempt()
	})
	isFinal := connect(attempt)
	stopAttempt()
	if isFinal {
		stopSearch()
	}
	searching.Wait()
	if isFinal || hasMoved && connect(ctx) {
		return nil
	}
	return lost
}

// watchConnection searches for the cluster whenever etcd does not answer, until ctx ends. It warns once
// per outage.
func (k *Keeper) watchConnection(ctx context.Context) {
	for failures := 0; backoff.Sleep(ctx, retryEvery); {
		if failures == 0 && k.isConnected(ctx) {
			continue
		}
		if err := k.Find(ctx); err == nil {
			failures = 0
		} else if failures++; failures == warnAfterSearches && ctx.Err() == nil {
			k.cfg.Log.Warn("cannot find the cluster, still searching", "error", err)
		}
	}
}

func (k *Keeper) isConnected(ctx context.Context) bool {
	ctx, cancel := context.WithTimeout(ctx, connectionCheckTimeout)
	defer cancel()
	return k.cfg.IsConnected(ctx)
}
