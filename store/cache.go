// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package store

import (
	clientv3 "go.etcd.io/etcd/client/v3"

	distorchv1 "github.com/distorch/distorch/proto/distorch/v1"
)

// ClaimKey is a coordinator's claim on a cache entry, which keeps the entry from being evicted.
// Write it with PutLeased.
func ClaimKey(deployment, coordinator string) Key[*distorchv1.ClaimRecord] {
	return newKey[*distorchv1.ClaimRecord](kindClaims, deployment, coordinator)
}

// FreeKey is a request to evict a cache entry as soon as it is idle. Write it with Put.
func FreeKey(deployment string) Key[*distorchv1.FreeRecord] {
	return newKey[*distorchv1.FreeRecord](kindFrees, deployment)
}

// NotClaimedSince holds while no claim on a cache entry is newer than the revision. It makes an
// eviction fail that races with a new request for the same entry.
func NotClaimedSince(deployment string, revision int64) Condition {
	p := newPrefix[*distorchv1.ClaimRecord]("", kindClaims, deployment)
	return Condition{cmp: clientv3.Compare(clientv3.ModRevision(p.name), "<", revision+1).WithPrefix(), key: p.name, err: p.err}
}
