// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package tensorcache

import (
	"bytes"
	"context"
	"fmt"
	"os"
	"path/filepath"
	"testing"
	"testing/synctest"
	"time"

	"github.com/distorch/distorch/agent/engine"
	"github.com/distorch/distorch/agent/internal/modelfiles"
	"github.com/distorch/distorch/model/checkpoint"
	"github.com/distorch/distorch/model/safetensors"
	"github.com/distorch/distorch/model/tensor"
)

// writeModel writes a file with four tensors.
func writeModel(t *testing.T, path string) {
	t.Helper()
	var tensors []safetensors.Data
	for i := range 4 {
		entry := safetensors.Entry{Name: fmt.Sprint(i), DType: tensor.U8, Shape: tensor.Shape{tensorBytes}}
		tensors = append(tensors, safetensors.Data{Entry: entry, Bytes: bytes.Repeat([]byte{1}, tensorBytes)})
	}
	if err := safetensors.WriteFile(path, tensors, nil); err != nil {
		t.Fatal(err)
	}
}

// touchFile changes a file's time, as a write does. Windows cannot replace a file that is open.
func touchFile(t *testing.T, _ *Cache, path string) {
	t.Helper()
	modified := time.Unix(2, 0)
	if err := os.Chtimes(path, modified, modified); err != nil {
		t.Error(err)
	}
}

// loadThreeTensors reads the first three tensors of a local file through the cache.
func loadThreeTensors(t *testing.T, c *Cache, path string) {
	t.Helper()
	stamp, err := checkpoint.StampOf(path)
	if err != nil {
		t.Fatal(err)
	}
	f, err := checkpoint.Open(path)
	if err != nil {
		t.Fatal(err)
	}
	defer f.Close()
	r := c.WrapLocal(f, stamp, "a", modelfiles.Version{Mark: "1"}, true)
	for _, x := range f.Tensors()[:3] {
		if err := r.ReadAt(make([]byte, x.Size), x, 0); err != nil {
			t.Fatal(err)
		}
	}
}

func TestBackfill(t *testing.T) {
	for _, tc := range []struct {
		name       string
		limit      tensor.Bytes
		afterFirst func(t *testing.T, c *Cache, path string) // runs when one tensor is cached
		want       tensor.Bytes                              // tensors
	}{
		{name: "only the missed tensors", want: 3},
		{name: "RAM is short", limit: 2 * tensorBytes, want: 2},
		{name: "the model is unloaded", afterFirst: func(_ *testing.T, c *Cache, _ string) { c.Clear() }},
		{name: "the file changes", afterFirst: touchFile, want: 1},
	} {
		t.Run(tc.name, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				path := filepath.Join(t.TempDir(), "model.safetensors")
				writeModel(t, path)
				c := New(engine.NewAccount(tc.limit, ""), ampleRAM)
				defer c.Clear()
				isIdle := make(chan struct{})
				interrupt := tc.afterFirst
				go c.Backfill(t.Context(), func(ctx context.Context) error {
					<-isIdle
					if interrupt != nil && c.Bytes() > 0 {
						interrupt(t, c, path)
						interrupt = nil
					}
					return ctx.Err()
				})
				loadThreeTensors(t, c, path)
				time.Sleep(time.Minute)
				if c.Bytes() > 0 {
					t.Errorf("%v were cached while the disk was busy", c.Bytes())
				}
				close(isIdle)
				synctest.Wait()
				if c.Bytes() != tc.want*tensorBytes {
					t.Errorf("%v are cached, want %d tensors", c.Bytes(), tc.want)
				}
			})
		})
	}
}
