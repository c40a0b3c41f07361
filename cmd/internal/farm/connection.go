// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package farm

import (
	"cmp"
	"context"
	"crypto/aes"
	"crypto/cipher"
	"crypto/hkdf"
	"crypto/sha256"
	"errors"
	"fmt"

	"google.golang.org/protobuf/types/known/wrapperspb"

	"github.com/distorch/distorch/coordinator/comfy/pool"
	"github.com/distorch/distorch/coordinator/migrate"
	"github.com/distorch/distorch/store"
)

// scaledConnection returns the connection line for the node packs of autoscaled workers, which act as one client.
func (f *Farm) scaledConnection(ctx context.Context) (string, error) {
	return f.connection(ctx, cmp.Or(f.cfg.Settings.Comfy.Scale.StatefulSet, store.SharedWorkersClient))
}

// workerConnection returns a registered worker's own connection line. The pool learns of a removal late, so
// the registration is checked after the token exists: either the removal or this check revokes the token.
func (f *Farm) workerConnection(ctx context.Context, worker pool.Registration) (string, error) {
	line, err := f.connection(ctx, store.ComfyWorkerClient(worker.Name))
	if err != nil {
		return "", err
	}
	record, err := store.Get(ctx, f.cfg.Store, store.ComfyWorkerKey(worker.Name))
	switch {
	case errors.Is(err, store.ErrNotFound):
		return "", errors.Join(fmt.Errorf("worker %s was removed", worker.Name), f.cfg.Store.RevokeComfyWorkerLine(ctx, worker.Name))
	case err != nil:
		return "", err
	case record.Value.GetUrl() != worker.URL:
		return "", fmt.Errorf("worker %s is no longer at %s", worker.Name, worker.URL)
	}
	return line, nil
}

// connection returns a client's connection line for node packs. The line is kept in etcd, encrypted, so that
// every coordinator hands out the same one.
func (f *Farm) connection(ctx context.Context, client string) (string, error) {
	co := f.cluster.Load()
	if co == nil {
		return "", errors.New("the coordinator is still starting")
	}
	sealer, err := newSealer(f.cfg.Secret)
	if err != nil {
		return "", fmt.Errorf("derive the key for the workers' connection line: %w", err)
	}
	f.connectionMu.Lock()
	defer f.connectionMu.Unlock()
	stored, err := store.Get(ctx, f.cfg.Store, store.ComfyConnectionKey(client))
	if err != nil && !errors.Is(err, store.ErrNotFound) {
		return "", err
	}
	kept, unreadable := sealer.Open(nil, nil, stored.Value.GetValue(), nil)
	if unreadable != nil {
		kept = migrate.ConnectionLine(f.cfg.Dir)
	}
	line, err := co.ComfyConnection(ctx, client, string(kept))
	if err != nil || unreadable == nil && line == string(kept) {
		return line, err
	}
	_, err = store.Put(ctx, f.cfg.Store, store.ComfyConnectionKey(client), wrapperspb.Bytes(sealer.Seal(nil, nil, []byte(line), nil)))
	return line, err
}

// newSealer returns AES-256-GCM with a key that is derived from secret.
func newSealer(secret []byte) (cipher.AEAD, error) {
	key, err := hkdf.Key(sha256.New, secret, nil, "distorch workers' connection line 1", sha256.Size)
	if err != nil {
		return nil, err
	}
	block, err := aes.NewCipher(key)
	if err != nil {
		return nil, err
	}
	return cipher.NewGCMWithRandomNonce(block)
}
