// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package assemble

import (
	"context"
	"errors"
	"sync"

	"github.com/distorch/distorch/agent/disk"
	"github.com/distorch/distorch/agent/weights"
	"github.com/distorch/distorch/internal/base/diskspace"
)

// newFileCache returns the cache for weights that are copied from other nodes.
func (a Agent) newFileCache() *weights.Shelf {
	models := a.Config.Models
	readDisk := a.readDisk
	if readDisk == nil {
		readDisk = diskspace.Read
	}
	cache := &weights.Shelf{Dir: a.Config.CopiesDir(), Limit: int64(models.Cache), MustExist: models.CacheDir != ""}
	cache.Free = func(dir string) (int64, error) {
		free, size, err := readDisk(dir)
		if err == nil && size == 0 {
			err = errors.ErrUnsupported
		}
		return free, err
	}
	if models.CacheKeepFree > 0 {
		cache.MinFree = func(dir string) int64 {
			_, size, _ := readDisk(dir) //nolint:errcheck // An unknown size of 0 gives no minimum.
			return disk.MinFree(int64(models.CacheKeepFree), size)
		}
	}
	return cache
}

// trimCopiesMeanwhile evicts copies when the owner needs the space, until stop is called. It covers the wait for a
// coordinator, whose PC may be off for days. No copy is in use then.
func (a Agent) trimCopiesMeanwhile(ctx context.Context) (stop func()) {
	ctx, cancel := context.WithCancel(ctx)
	var wg sync.WaitGroup
	wg.Go(func() { a.newFileCache().KeepTrimmed(ctx, func(string) bool { return false }, a.Log, func() {}) })
	return func() {
		cancel()
		wg.Wait()
	}
}
