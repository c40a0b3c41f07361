// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

// Package modelcache runs the cache of deployments that clients create. It records which entries
// are in use, queues clients that need the same memory, and removes the least recently used
// entries.
//
// The coordinator imports it. Package reconcile decides which entry to evict.
package modelcache
