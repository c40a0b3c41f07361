// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package store

import (
	"context"
	"crypto/sha256"
	"fmt"

	clientv3 "go.etcd.io/etcd/client/v3"

	"github.com/distorch/distorch/transport/identity"
)

// SharedWorkersClient is the prefix of the workers' client names. A cluster may also have stored a client of
// exactly this name. No migration revokes it, because workers may still use its connection line.
const SharedWorkersClient = "comfy-workers"

// ComfyWorkerClient returns the name of the client whose connection line a registered worker receives.
func ComfyWorkerClient(worker string) string {
	name := SharedWorkersClient + "." + worker
	if identity.ValidName(name) == nil {
		return name
	}
	sum := sha256.Sum256([]byte(worker))
	return fmt.Sprintf("%s-%.24s-%x", SharedWorkersClient, worker, sum[:8]) // the worker's name is too long
}

// RemoveComfyWorker unregisters a worker, and in the same transaction revokes the connection lines that it
// may have received.
func (s *Store) RemoveComfyWorker(ctx context.Context, worker string) error {
	ops := revokeLine(ComfyWorkerClient(worker))
	ops = append(ops, revokeLine(SharedWorkersClient)...) // no record says which workers received that line
	ops = append(ops, clientv3.OpDelete(ComfyWorkerKey(worker).name))
	return s.deleteAll(ctx, "remove ComfyUI worker "+worker, ops)
}

// RevokeComfyWorkerLine revokes the worker's own connection line, if it has one.
func (s *Store) RevokeComfyWorkerLine(ctx context.Context, worker string) error {
	return s.deleteAll(ctx, "revoke the connection line of ComfyUI worker "+worker, revokeLine(ComfyWorkerClient(worker)))
}

// revokeLine returns the operations that delete a client's token, its stored line and its machine's record.
func revokeLine(client string) []clientv3.Op {
	return []clientv3.Op{
		clientv3.OpDelete(ClientKey(client).name), clientv3.OpDelete(ComfyConnectionKey(client).name), clientv3.OpDelete(ClientMachineKey(client).name),
	}
}
