// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package agent

import (
	"sync"
	"time"

	"github.com/distorch/distorch/model/checkpoint"
)

const (
	// idleFileTimeout is short, because Windows cannot replace or delete an open file.
	idleFileTimeout = time.Second
	// minIdleTensors is the size of the smallest header that is worth keeping.
	minIdleTensors = 64
)

// idleFiles keeps model files open between requests. A client that saves a model asks for each
// tensor, and parsing the header takes longer than reading most of them. The zero value is ready.
type idleFiles struct {
	mu    sync.Mutex
	files map[string]*idleFile // by model id
}

type idleFile struct {
	checkpoint.File
	stamp checkpoint.Stamp // from before the file was opened
}

// open returns a model's file for the caller alone, who must pass it to release.
func (c *idleFiles) open(model, path string) (*idleFile, error) {
	stamp, err := checkpoint.StampOf(path)
	if err != nil {
		return nil, err
	}
	c.mu.Lock()
	idle := c.files[model]
	delete(c.files, model)
	c.mu.Unlock()
	if idle != nil {
		if idle.stamp.Equal(stamp) {
			return &idleFile{idle.File, stamp}, nil // a new value, which the earlier timer does not close
		}
		_ = idle.Close() // it was only read
	}
	f, err := checkpoint.Open(path)
	if err != nil {
		return nil, err
	}
	return &idleFile{f, stamp}, nil
}

// release closes a file, at the latest after idleFileTimeout, unless open takes it again.
func (c *idleFiles) release(model string, f *idleFile) {
	c.mu.Lock()
	defer c.mu.Unlock()
	if c.files[model] != nil || len(f.Tensors()) < minIdleTensors {
		_ = f.Close() // it was only read
		return
	}
	if c.files == nil {
		c.files = map[string]*idleFile{}
	}
	c.files[model] = f
	time.AfterFunc(idleFileTimeout, func() {
		c.mu.Lock()
		defer c.mu.Unlock()
		if c.files[model] == f {
			delete(c.files, model)
			_ = f.Close() // it was only read
		}
	})
}
