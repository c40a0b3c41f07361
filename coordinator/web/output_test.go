// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package web

import (
	"bytes"
	"crypto/sha256"
	"hash"
	"net/http"
	"runtime"
	"testing"
	"testing/synctest"

	"github.com/distorch/distorch/coordinator/endpoint"
	"github.com/distorch/distorch/internal/base/spool"
	"github.com/distorch/distorch/model/tensor"
	pb "github.com/distorch/distorch/proto/distorch/v1"
)

// hashingWriter hashes a response's body after its first write, which is the safetensors header.
type hashingWriter struct {
	http.ResponseWriter
	header http.Header
	sum    hash.Hash
}

func (w *hashingWriter) Header() http.Header { return w.header }
func (w *hashingWriter) WriteHeader(int)     {}

func (w *hashingWriter) Write(p []byte) (int, error) {
	if w.sum == nil {
		w.sum = sha256.New()
		return len(p), nil
	}
	return w.sum.Write(p)
}

// A result of 32 times the memory budget is sent with a few chunks of memory.
func TestLargeResultIsSentInChunks(t *testing.T) {
	const count, budget = 8<<20 + 3, 1 << 20
	values, raw := make([]float32, count), make([]byte, 4*count)
	for i := range values {
		values[i] = float32(i % 251)
	}
	tensor.PutF32(raw, values)
	synctest.Test(t, func(t *testing.T) {
		store, err := spool.Open(t.TempDir(), budget)
		if err != nil {
			t.Fatal(err)
		}
		buffer, err := store.Create(4 * count)
		if err == nil {
			err = buffer.Fill(0, len(raw), func(dst []byte) error { copy(dst, raw); return nil })
		}
		if err != nil {
			t.Fatal(err)
		}
		res := &endpoint.Answer{Plan: &pb.Plan{}, Shape: []int64{1, count}}
		res.SetOutput(buffer, 4*count)
		defer res.Close()
		for _, dtype := range []tensor.DType{tensor.F32, tensor.BF16} {
			w := &hashingWriter{header: http.Header{}}
			var before, after runtime.MemStats
			runtime.ReadMemStats(&before)
			if err := (&forwardRequest{xType: dtype}).reply(w, res, 0); err != nil {
				t.Fatal(err)
			}
			runtime.ReadMemStats(&after)
			if allocated := after.TotalAlloc - before.TotalAlloc; allocated > 4*budget {
				t.Errorf("%v: the response allocated %d bytes", dtype, allocated)
			}
			want := make([]byte, count*dtype.Size())
			tensor.PutFloats(want, values, dtype)
			if sum := sha256.Sum256(want); !bytes.Equal(w.sum.Sum(nil), sum[:]) {
				t.Errorf("%v: the body differs from the result", dtype)
			}
		}
	})
}

func TestRequestsShareBudgetWithResults(t *testing.T) {
	store, err := spool.Open(t.TempDir(), 100)
	if err != nil {
		t.Fatal(err)
	}
	b := newBudget(100)
	b.shared = store
	result, err := store.Create(25)
	if err != nil {
		t.Fatal(err)
	}
	release, err := b.take("a", 50)
	if err != nil {
		t.Fatal(err)
	}
	if _, err := b.take("b", 50); err == nil || asError(err).Code != CodeBusy {
		t.Errorf("a request beyond the budget: %v", err)
	}
	release()
	result.Close()
	if !store.Reserve(100) {
		t.Error("the budget was not returned")
	}
}
