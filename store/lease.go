// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package store

import (
	"context"
	"errors"
	"fmt"
	"maps"
	"slices"
	"sync"
	"time"

	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	clientv3 "go.etcd.io/etcd/client/v3"
	"go.etcd.io/etcd/client/v3/concurrency"
	"google.golang.org/protobuf/proto"

	"github.com/distorch/distorch/internal/base/backoff"
	distorchv1 "github.com/distorch/distorch/proto/distorch/v1"
)

const (
	// DefaultLeaseTTL outlives a change of etcd's leader.
	DefaultLeaseTTL = 30 * time.Second

	revokeTimeout   = 2 * time.Second
	minLeaseTTL     = time.Second
	leaseRetryFirst = 200 * time.Millisecond
	leaseRetryMax   = 5 * time.Second
)

// LeaseConfig configures a Lease. Callbacks run on Run's goroutine.
type LeaseConfig struct {
	TTL time.Duration // DefaultLeaseTTL if zero
	// OnRegister is called after every registration, with true if a lease was
	// lost before, so that others may have thought this process gone.
	OnRegister func(again bool)
	// Self is the record that says that this process lives. When another process
	// writes it, which has a copy of this one's identity, OnTaken is called and this
	// one writes nothing more; when that record is gone, everything is written again.
	// A zero key is not watched.
	Self    Key[*distorchv1.NodeRecord]
	OnTaken func(by *distorchv1.NodeRecord)
}

// Lease keeps a set of records in etcd as long as this process lives. When the
// lease is lost (etcd was away for longer than the TTL), a new one is made and
// every record is written again.
type Lease struct {
	store *Store
	cfg   LeaseConfig
	// writing is held over each write, so that a slow one cannot undo a newer.
	writing chan struct{}

	mu           sync.Mutex
	want         map[string]string // key → value
	id           clientv3.LeaseID  // 0: none at the moment
	changed      chan struct{}     // closed and replaced when id changes
	self         int64             // revision at which Self was written last; 0: never
	taken        bool              // Self is another process's
	pending      map[string]bool   // keys that etcd may not have as they are wanted
	pendingAdded chan struct{}     // holds one token when behind has grown
}

// NewLease returns a set of records; Run keeps it.
func (s *Store) NewLease(cfg LeaseConfig) (*Lease, error) {
	if cfg.TTL == 0 {
		cfg.TTL = DefaultLeaseTTL
	}
	if cfg.TTL < minLeaseTTL || cfg.TTL%time.Second != 0 {
		return nil, fmt.Errorf("lease of %v: use whole seconds, at least %v", cfg.TTL, minLeaseTTL)
	}
	return &Lease{
		store: s, cfg: cfg, writing: make(chan struct{}, 1),
		want: map[string]string{}, changed: make(chan struct{}),
		pending: map[string]bool{}, pendingAdded: make(chan struct{}, 1),
	}, nil
}

// PutLeased sets a record of the set and returns when etcd has it or the call's
// time is up. Either way it stays in the set: it is written as soon as etcd takes it.
func PutLeased[T proto.Message](ctx context.Context, l *Lease, key Key[T], value T) error {
	raw, err := key.encode(value)
	if err != nil {
		return err
	}
	l.mu.Lock()
	l.want[key.name] = raw
	l.mu.Unlock()
	if err = l.put(ctx, key.name); err != nil {
		l.markPending(key.name)
	}
	return err
}

// SetLeased sets a record of the set and waits for nothing: it is written soon, in one go
// with others that are set meanwhile.
func SetLeased[T proto.Message](l *Lease, key Key[T], value T) error {
	raw, err := key.encode(value)
	if err != nil {
		return err
	}
	l.mu.Lock()
	l.want[key.name] = raw
	l.mu.Unlock()
	l.markPending(key.name)
	return nil
}

// DeleteLeased takes a record out of the set and out of etcd. If etcd is away, it is
// deleted there as soon as it is back.
func DeleteLeased[T proto.Message](ctx context.Context, l *Lease, key Key[T]) error {
	if key.err != nil {
		return key.err
	}
	l.mu.Lock()
	delete(l.want, key.name)
	l.mu.Unlock()
	err := l.syncRecord(ctx, key.name)
	if err != nil {
		l.markPending(key.name)
	}
	return err
}

func (l *Lease) enter(ctx context.Context, key string) error {
	select {
	case l.writing <- struct{}{}:
		return nil
	case <-ctx.Done():
		return fmt.Errorf("write %s: %w", key, context.Cause(ctx))
	}
}

func (l *Lease) leave() { <-l.writing }

func (l *Lease) put(ctx context.Context, key string) error {
	ctx, cancel := l.store.call(ctx)
	defer cancel()
	for {
		changed, err := l.tryPut(ctx, key)
		if err != nil || changed == nil {
			return err
		}
		select {
		case <-changed:
		case <-ctx.Done():
			return fmt.Errorf("write %s: no lease: %w", key, context.Cause(ctx))
		}
	}
}

// tryPut writes what is wanted now. Without a lease it returns what to wait for.
func (l *Lease) tryPut(ctx context.Context, key string) (<-chan struct{}, error) {
	if err := l.enter(ctx, key); err != nil {
		return nil, err
	}
	defer l.leave()
	l.mu.Lock()
	id, changed := l.id, l.changed
	value, wanted := l.want[key]
	taken := l.taken
	l.mu.Unlock()
	switch {
	case !wanted, taken:
		return nil, nil
	case id == 0:
		return changed, nil
	}
	resp, err := l.store.client.Put(ctx, key, value, clientv3.WithLease(id))
	if errors.Is(err, rpctypes.ErrLeaseNotFound) {
		return changed, nil
	}
	if err != nil {
		return nil, fmt.Errorf("write %s: %w", key, explain(err))
	}
	if key == l.cfg.Self.name {
		l.mu.Lock()
		l.self = resp.Header.Revision
		l.mu.Unlock()
	}
	return nil, nil
}

// Run registers and keeps the records until ctx ends, then takes them back (if
// etcd cannot be reached then, they go when the lease ends). A record that this machine may not write ends it with ErrDenied.
func (l *Lease) Run(ctx context.Context) error {
	retry := backoff.Retry{First: leaseRetryFirst, Max: leaseRetryMax}
	for again := false; ; {
		registered, err := l.hold(ctx, again)
		if ctx.Err() != nil {
			return nil
		}
		if errors.Is(err, ErrDenied) {
			return fmt.Errorf("register: %w", err)
		}
		if registered {
			again = true
			retry.Reset()
		}
		delay := retry.Next()
		l.store.logger.Warn("lease lost, registering again", "error", err, "delay", delay)
		backoff.Sleep(ctx, delay)
	}
}

// hold makes a lease, writes every record and waits until the lease is gone.
func (l *Lease) hold(ctx context.Context, again bool) (registered bool, _ error) {
	session, err := l.store.session(ctx, l.cfg.TTL)
	if err != nil {
		return false, err
	}
	var behind sync.WaitGroup
	defer func() {
		l.setID(0)
		session.Orphan() // ends its context
		behind.Wait()
		if ctx.Err() != nil {
			l.store.revoke(context.WithoutCancel(ctx), session.Lease())
		}
	}()
	l.setID(session.Lease())
	if err := l.putAll(session.Ctx()); err != nil {
		return false, err
	}
	behind.Go(func() { l.flushPending(session.Ctx()) })
	if l.cfg.OnRegister != nil {
		l.cfg.OnRegister(again)
	}
	if l.cfg.Self.name != "" {
		if err := l.watchForDuplicate(session.Ctx()); err != nil {
			return true, err
		}
	}
	select {
	case <-session.Done():
		return true, errLeaseEnded
	case <-ctx.Done():
		return true, ctx.Err()
	}
}

func (l *Lease) putAll(ctx context.Context) error {
	for _, k := range l.keys() {
		if err := l.put(ctx, k); err != nil {
			return err
		}
	}
	return nil
}

func (l *Lease) keys() []string {
	l.mu.Lock()
	defer l.mu.Unlock()
	return slices.Sorted(maps.Keys(l.want))
}

var errLeaseEnded = errors.New("etcd ended the lease")

func (l *Lease) setID(id clientv3.LeaseID) {
	l.mu.Lock()
	defer l.mu.Unlock()
	l.id = id
	close(l.changed)
	l.changed = make(chan struct{})
}

// session grants a lease within the call's time; it then lives until ctx ends.
func (s *Store) session(ctx context.Context, ttl time.Duration) (*concurrency.Session, error) {
	cctx, cancel := s.call(ctx)
	defer cancel()
	lease, err := s.client.Grant(cctx, int64(ttl/time.Second))
	if err != nil {
		return nil, fmt.Errorf("make a lease: %w", explain(err))
	}
	session, err := concurrency.NewSession(s.client, concurrency.WithLease(lease.ID), concurrency.WithContext(ctx))
	if err != nil {
		return nil, fmt.Errorf("keep a lease: %w", explain(err))
	}
	if session == nil {
		return nil, fmt.Errorf("keep a lease: %w", ErrUnavailable)
	}
	return session, nil
}

// Expire ends the lease of a record that has the revision that was read, and with it
// all that its writer has registered. A writer that lives registers again.
func Expire[T proto.Message](ctx context.Context, s *Store, key Key[T], revision int64) error {
	if key.err != nil {
		return key.err
	}
	ctx, cancel := s.call(ctx)
	defer cancel()
	resp, err := s.client.Get(ctx, key.name)
	if err != nil {
		return fmt.Errorf("expire %s: %w", key, explain(err))
	}
	if len(resp.Kvs) == 0 || resp.Kvs[0].ModRevision != revision || resp.Kvs[0].Lease == 0 {
		return fmt.Errorf("expire %s: %w", key, ErrConflict)
	}
	_, err = s.client.Revoke(ctx, clientv3.LeaseID(resp.Kvs[0].Lease))
	if err != nil && !errors.Is(err, rpctypes.ErrLeaseNotFound) {
		return fmt.Errorf("expire %s: %w", key, explain(err))
	}
	return nil
}

// LeaseOf is for how long a record's lease is granted, and how much of that is left;
// ErrNotFound if there is no such record, or it has no lease.
func LeaseOf[T proto.Message](ctx context.Context, s *Store, key Key[T]) (granted, left time.Duration, err error) {
	if key.err != nil {
		return 0, 0, key.err
	}
	ctx, cancel := s.call(ctx)
	defer cancel()
	resp, err := s.client.Get(ctx, key.name)
	if err != nil {
		return 0, 0, fmt.Errorf("lease of %s: %w", key, explain(err))
	}
	if len(resp.Kvs) == 0 || resp.Kvs[0].Lease == 0 {
		return 0, 0, fmt.Errorf("lease of %s: %w", key, ErrNotFound)
	}
	lease, err := s.client.TimeToLive(ctx, clientv3.LeaseID(resp.Kvs[0].Lease))
	if err != nil {
		return 0, 0, fmt.Errorf("lease of %s: %w", key, explain(err))
	}
	if lease.TTL < 0 {
		return 0, 0, fmt.Errorf("lease of %s: %w", key, ErrNotFound)
	}
	return time.Duration(lease.GrantedTTL) * time.Second, time.Duration(lease.TTL) * time.Second, nil
}

// revoke is a courtesy: the lease ends by itself.
func (s *Store) revoke(ctx context.Context, id clientv3.LeaseID) {
	ctx, cancel := context.WithTimeout(ctx, revokeTimeout)
	defer cancel()
	if _, err := s.client.Revoke(ctx, id); err != nil {
		s.logger.Debug("lease not revoked", "error", explain(err))
	}
}
