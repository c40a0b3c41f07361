// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package farm

import (
	"context"
	"errors"
	"io"
	"net/http"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"github.com/distorch/distorch/coordinator/farm/blobstore"
	pb "github.com/distorch/distorch/proto/distorch/v1"
	"github.com/distorch/distorch/store"
)

func TestOneOfThreeIsLost(t *testing.T) {
	c := newTestCluster(t)
	w, release := c.addWorker()
	first := c.start("first", c.shared).awaitWorker()
	second, third := c.start("second", c.shared).awaitWorker(), c.start("third", c.shared).awaitWorker()
	running, queued := third.submit(), second.submit()
	eventually(t, "the worker has a prompt", func() bool { return len(w.Prompts()) == 1 })
	if g, ok := third.Gauges(); !ok || g.Pending != 1 || g.Running != 1 || g.Workers != 1 {
		t.Errorf("gauges of a relaying coordinator: %+v, %v", g, ok)
	}

	first.kill()
	var waiting sync.WaitGroup
	waiting.Go(func() {
		if status, body := third.do("GET", "/queue", ""); status != http.StatusOK || !strings.Contains(body, queued) {
			t.Errorf("a request during the failover: %d %s", status, body)
		}
	})
	second.suspect <- struct{}{}
	waiting.Wait()
	release()
	third.awaitSuccess(running)
	third.awaitSuccess(queued)
	if n := len(w.Prompts()); n != 2 || !second.isDispatcher() || third.isDispatcher() {
		t.Errorf("the worker got %d prompts, want 2; dispatchers: second %v, third %v", n, second.isDispatcher(), third.isDispatcher())
	}
}

// slowBucket delays the end of the first write of a prompt's body.
type slowBucket struct {
	blobstore.Store
	isStored atomic.Bool
	proceed  chan struct{} // the write returns when it is closed
}

func (b *slowBucket) Put(ctx context.Context, key string, r io.Reader, size int64) error {
	err := b.Store.Put(ctx, key, r, size)
	if strings.HasPrefix(key, "bodies/") && !b.isStored.Swap(true) {
		select {
		case <-b.proceed:
		case <-ctx.Done():
		}
	}
	return err
}

func TestTwoCoordinatorsBelieveTheyLead(t *testing.T) {
	c := newTestCluster(t)
	w, release := c.addWorker()
	release()
	slow := &slowBucket{Store: c.bucket, proceed: make(chan struct{})}
	old := c.start("old", func(f *Farm) { f.blobs = slow }).awaitWorker()
	fresh := c.start("fresh", c.shared).awaitWorker()
	var refused sync.WaitGroup
	refused.Go(func() {
		if status, body := old.do("POST", "/prompt", strings.Replace(testPrompt, "here", "stale", 1)); status < http.StatusInternalServerError {
			t.Errorf("the deposed dispatcher answered %d %s", status, body)
		}
	})
	// The request reads the free space of etcd before it stores the body, and writes its record afterwards.
	eventually(t, "the dispatcher has stored the body", slow.isStored.Load)
	old.etcd.Lock()
	heal := sync.OnceFunc(old.etcd.Unlock)
	defer heal()
	fresh.suspect <- struct{}{}
	eventually(t, "both dispatch", func() bool { return old.isDispatcher() && fresh.isDispatcher() })

	close(slow.proceed)
	fresh.awaitSuccess(fresh.awaitWorker().submit())
	heal()
	refused.Wait()
	eventually(t, "the deposed dispatcher has stopped", func() bool { return !old.isDispatcher() })
	old.awaitSuccess(old.submit())
	if n := len(w.Prompts()); n != 2 || old.isDispatcher() {
		t.Errorf("the worker got %d prompts, want 2; the deposed dispatcher leads again: %v", n, old.isDispatcher())
	}
}

func TestPartitionedDispatcherStops(t *testing.T) {
	c := newTestCluster(t)
	w, release := c.addWorker()
	m := c.start("first", c.shared, func(f *Farm) { f.leaseTTL = 3 * time.Second }).awaitWorker()
	id := m.submit()
	eventually(t, "the worker has the prompt", func() bool { return len(w.Prompts()) == 1 })
	m.etcd.Lock()
	heal := sync.OnceFunc(m.etcd.Unlock)
	defer heal()
	eventually(t, "the dispatcher has stopped", func() bool { return !m.isDispatcher() })
	release()
	heal()
	m.awaitSuccess(id)
	if n := len(w.Prompts()); n != 1 {
		t.Errorf("the prompt ran %d times", n)
	}
}

func TestEachFolderHasItsOwnQueue(t *testing.T) {
	c := newTestCluster(t)
	w, release := c.addWorker()
	first := c.start("first").awaitWorker()
	id := first.submit()
	eventually(t, "the worker has the prompt", func() bool { return len(w.Prompts()) == 1 })
	if _, _, err := store.LeaseOf(t.Context(), c.store, store.DispatcherKey(first.queue)); !errors.Is(err, store.ErrNotFound) {
		t.Errorf("a folder's term has a lease, so an outage of etcd would end it: %v", err)
	}
	first.kill()
	other := c.start("other").awaitWorker()
	if _, body := other.do("GET", "/queue", ""); !other.isDispatcher() || strings.Contains(body, id) {
		t.Errorf("a coordinator with another folder: dispatches %v, queue %s", other.isDispatcher(), body)
	}

	restarted := c.start("first", func(f *Farm) { f.blobs = first.blobs })
	release()
	restarted.awaitSuccess(id)
}

func TestMayReplace(t *testing.T) {
	record := func(id, incarnation string, isShared bool) *pb.DispatcherRecord {
		return &pb.DispatcherRecord{Coordinator: id, Incarnation: incarnation, Shared: isShared}
	}
	for name, c := range map[string]struct {
		held            *pb.DispatcherRecord
		hasServed, want bool
	}{
		"its own earlier term":        {record("a", "1", true), true, true},
		"its killed predecessor":      {record("a", "0", true), false, true},
		"another coordinator":         {record("b", "0", true), false, false},
		"a live copy of itself":       {record("a", "0", true), true, false},
		"the folder's earlier owner":  {record("b", "0", false), false, true},
		"a later owner of the folder": {record("b", "0", false), true, false},
	} {
		if got := mayReplace(record("a", "1", c.held.Shared), c.held, c.hasServed); got != c.want {
			t.Errorf("%s: %v, want %v", name, got, c.want)
		}
	}
}

func TestKeepLease(t *testing.T) {
	const ttl = 10 * time.Second
	for name, c := range map[string]struct {
		from, until time.Duration // of the fault
		err         error         // nil: etcd does not answer
		want        time.Duration // when the term ends
	}{
		"a short outage":   {5 * time.Second, 11 * time.Second, nil, time.Minute},
		"a long outage":    {5 * time.Second, time.Hour, nil, 14 * time.Second},
		"an expired lease": {5 * time.Second, time.Hour, store.ErrNotLeader, 6 * time.Second},
	} {
		synctest.Test(t, func(t *testing.T) {
			began := time.Now()
			ctx, cancel := context.WithTimeout(t.Context(), time.Minute)
			defer cancel()
			err := keepLease(ctx, func(ctx context.Context) error {
				if at := time.Since(began); at < c.from || at >= c.until {
					return nil
				}
				if c.err != nil {
					return c.err
				}
				<-ctx.Done()
				return ctx.Err()
			}, ttl, began.Add(ttl))
			if got := time.Since(began); got != c.want || errors.Is(err, errDeposed) != (c.want < time.Minute) {
				t.Errorf("%s: ended after %s with %v, want %s", name, got, err, c.want)
			}
		})
	}
}
