// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package store

import (
	"context"
	"errors"
	"fmt"
	"testing"
	"time"

	clientv3 "go.etcd.io/etcd/client/v3"

	distorchv1 "github.com/distorch/distorch/proto/distorch/v1"
	"github.com/distorch/distorch/store/records"
)

func claimRecords(t *testing.T, s *Store, revision int64) *Queue {
	t.Helper()
	f, err := s.ClaimQueue(t.Context(), "q", &distorchv1.DispatcherRecord{}, revision, 0)
	if err != nil {
		t.Fatal(err)
	}
	return f.Records(true)
}

func numberedChanges(from, n, valueBytes int) (changes []records.Change) {
	for i := range n {
		changes = append(changes, records.Change{Key: fmt.Sprintf("prompts/%06d", from+i), Value: make([]byte, valueBytes)})
	}
	return changes
}

func countRecords(t *testing.T, q *Queue) (n int) {
	t.Helper()
	if err := q.List(t.Context(), "prompts/", func(string, []byte) error { n++; return nil }); err != nil {
		t.Fatal(err)
	}
	return n
}

// TestQueueRecords checks paging, the fence, and that neither the cluster's state nor an agent gets the records.
func TestQueueRecords(t *testing.T) {
	simulate(t, func(t *testing.T, b *bench) {
		ctx, s := t.Context(), b.coordinator(t)
		old := claimRecords(t, s, 0)
		const n = queuePage + records.MaxChanges
		for from := 0; from < n; from += records.MaxChanges {
			if err := old.Commit(ctx, numberedChanges(from, records.MaxChanges, 1)); err != nil {
				t.Fatal(err)
			}
		}
		next := claimRecords(t, s, old.fence.Revision())
		if err := old.Commit(ctx, []records.Change{{Key: "prompts/000000"}}); !errors.Is(err, records.ErrFenced) {
			t.Errorf("write of a deposed dispatcher: %v", err)
		}
		if err := next.Commit(ctx, []records.Change{{Key: "prompts/000001"}}); err != nil || countRecords(t, next) != n-1 {
			t.Errorf("%d records, error %v", countRecords(t, next), err)
		}
		if state, err := s.client.Get(ctx, root, clientv3.WithPrefix(), clientv3.WithCountOnly()); err != nil || state.Count > 1 {
			t.Errorf("the cluster's state: %v, %v", state, err)
		}
		agent, _ := b.agent(t, "a")
		if _, err := agent.client.Get(ctx, next.prefix, clientv3.WithPrefix()); !errors.Is(explain(err), ErrDenied) {
			t.Errorf("an agent's read: %v", err)
		}
	})
}

// lossyKV applies the first transaction and reports a timeout for it.
type lossyKV struct {
	clientv3.KV
	isLost bool
}

type lossyTxn struct{ clientv3.Txn }

func (k *lossyKV) Txn(ctx context.Context) clientv3.Txn {
	if k.isLost {
		return k.KV.Txn(ctx)
	}
	k.isLost = true
	return lossyTxn{k.KV.Txn(ctx)}
}

func (l lossyTxn) If(c ...clientv3.Cmp) clientv3.Txn    { return lossyTxn{l.Txn.If(c...)} }
func (l lossyTxn) Then(ops ...clientv3.Op) clientv3.Txn { return lossyTxn{l.Txn.Then(ops...)} }
func (l lossyTxn) Else(ops ...clientv3.Op) clientv3.Txn { return lossyTxn{l.Txn.Else(ops...)} }
func (l lossyTxn) Commit() (*clientv3.TxnResponse, error) {
	_, err := l.Txn.Commit()
	return nil, errors.Join(err, context.DeadlineExceeded)
}

func TestQueueCommitWithLostResponse(t *testing.T) {
	simulate(t, func(t *testing.T, b *bench) {
		s := b.coordinator(t)
		q := claimRecords(t, s, 0)
		s.client.KV = &lossyKV{KV: s.client.KV}
		if err := q.Commit(t.Context(), numberedChanges(0, 1, 1)); err != nil {
			t.Fatal(err)
		}
		got, err := s.client.Get(t.Context(), q.prefix+"prompts/000000")
		if err != nil || len(got.Kvs) != 1 || got.Kvs[0].Version != 1 {
			t.Errorf("got %v, %v; want a record that was written once", got, err)
		}
	})
}

// TestQueueCannotFillEtcd rewrites a full queue until more than the quota has been written.
func TestQueueCannotFillEtcd(t *testing.T) {
	simulate(t, func(t *testing.T, b *bench) {
		const quota, valueBytes = 16 << 20, 20_000
		ctx, cfg := t.Context(), b.config(true)
		cfg.Dir, cfg.QuotaBytes = t.TempDir(), quota
		small, err := StartEmbedded(b.on(ctx), cfg)
		if err != nil {
			t.Fatal(err)
		}
		defer small.Close()
		b.etcd = small
		s := b.coordinator(t)
		q := claimRecords(t, s, 0)
		if got := q.Capacity(ctx); got != quota/capacityDivisor {
			t.Fatalf("capacity of %d bytes", got)
		}
		for i := range 90 {
			if err := q.Commit(ctx, numberedChanges(i%10*10, 10, valueBytes)); err != nil {
				t.Fatal(err)
			}
			time.Sleep(usageLifetime / 4)
			if size := small.etcd.Server.Backend().SizeInUse(); size > quota/2 {
				t.Fatalf("etcd uses %d bytes after %d transactions", size, i+1)
			}
		}
		for i := 0; q.Capacity(ctx) > 0; i++ {
			if _, err := s.client.Put(ctx, fmt.Sprint("/other/", i), string(make([]byte, 1<<19))); err != nil {
				t.Fatalf("etcd was full before the queue refused: %v", err)
			}
			time.Sleep(usageLifetime)
		}
	})
}
