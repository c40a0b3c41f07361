// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package batchstore

import (
	"bytes"
	"context"
	"errors"
	"slices"
	"strings"
	"testing"

	"github.com/distorch/distorch/coordinator/farm/batch"
	"github.com/distorch/distorch/coordinator/farm/blobcheck"
	"github.com/distorch/distorch/coordinator/farm/blobstore"
	"github.com/distorch/distorch/store/records"
)

// savedRecords holds the records that a Store writes.
type savedRecords struct {
	records.Store
	values map[string][]byte
}

func (r savedRecords) write(changes ...records.Change) error {
	for _, c := range changes {
		r.values[c.Key] = c.Value
	}
	return nil
}

func (r savedRecords) List(_ context.Context, _ string, fn func(string, []byte) error) (err error) {
	for key, value := range r.values {
		err = errors.Join(err, fn(key, value))
	}
	return err
}

// newBatch stores a batch of three prompts. reopen returns the store of a later dispatcher.
func newBatch(t *testing.T) (id string, reopen func() *Store) {
	blobs, err := blobstore.OpenFolder(t.TempDir())
	check(t, err)
	saved := savedRecords{values: map[string][]byte{}}
	reopen = func() *Store {
		s := New(saved.write, blobs)
		check(t, s.Load(t.Context(), saved))
		return s
	}
	id, err = reopen().Create(t.Context(), Header{Total: 3}, []byte(`{"seeds":"700002"}`))
	check(t, err)
	return id, reopen
}

func TestEveryFlippedBitOfAResultIsNoticed(t *testing.T) {
	for _, output := range []batch.Output{{}, {PromptID: "p", Files: []batch.File{{Name: "a_00001_.png"}}}} {
		blob, err := encodeOutput("key", output)
		check(t, err)
		if got, err := decodeOutput("key", blob); err != nil || !slices.Equal(got.Files, output.Files) {
			t.Fatalf("%s is read as %+v: %v", blob, got, err)
		}
		if _, err := decodeOutput("other", blob); err == nil {
			t.Error("the record of another result is accepted")
		}
		for bit := range 8 * len(blob) {
			damaged := bytes.Clone(blob)
			damaged[bit/8] ^= 1 << (bit % 8)
			for _, damaged := range [][]byte{damaged, blob[:bit/8]} {
				if _, err := decodeOutput("key", damaged); !errors.Is(err, ErrDamaged) {
					t.Fatalf("%s: %v", damaged, err)
				}
			}
		}
	}
}

func TestDamageAffectsOneBlob(t *testing.T) {
	id, reopen := newBatch(t)
	s, ctx := reopen(), t.Context()
	check(t, s.End(ctx, id, batch.Done, batch.Output{PromptID: "p"}, 0, 1, 2))
	check(t, blobstore.PutBytes(ctx, s.blobs, outputKey(id, 1, batch.Done), nil))
	check(t, blobstore.PutBytes(ctx, s.blobs, outputKey(id, 2, batch.Done), []byte(`{"prompt_id":"without a digest"}`)))
	for index, want := range []string{"p", "is damaged", "is damaged"} {
		if r, err := s.Result(ctx, id, index); err != nil || !strings.HasSuffix(r.PromptID+r.Error, want) {
			t.Errorf("result %d: %+v %v, want %s", index, r, err, want)
		}
	}
	_, err := s.Definition(ctx, id)
	check(t, err)
	check(t, blobstore.PutBytes(ctx, s.blobs, definitionKey(id), []byte(`{"seeds":"700003"}`)))
	if _, err := s.Definition(ctx, id); !errors.Is(err, ErrDamaged) {
		t.Errorf("a changed definition: %v", err)
	}
}

func TestPauseReasonSurvivesARestart(t *testing.T) {
	id, reopen := newBatch(t)
	check(t, reopen().Pause(id, "crashes"))
	if status, _ := reopen().Status(id); status.State != batch.StatePaused || status.Problem != "crashes" {
		t.Errorf("after a restart: %+v", status)
	}
	check(t, reopen().Resume(id))
	check(t, reopen().Pause(id, ""))
	if status, _ := reopen().Status(id); status.State != batch.StatePaused || status.Problem != "" {
		t.Errorf("after a client's pause: %+v", status)
	}
}

func TestBackupsCanVerifyResults(t *testing.T) {
	id, reopen := newBatch(t)
	s, ctx, key := reopen(), t.Context(), outputKey(id, 0, batch.Done)
	check(t, s.putOutput(ctx, key, batch.Output{PromptID: "right"}))
	check(t, errors.Join(blobcheck.Verify(ctx, s.blobs, key), blobcheck.Verify(ctx, s.blobs, definitionKey(id))))
	blob, _ := blobstore.GetBytes(ctx, s.blobs, key)
	check(t, blobstore.PutBytes(ctx, s.blobs, key, bytes.Replace(blob, []byte("right"), []byte("wrong"), 1)))
	if err := blobcheck.Verify(ctx, s.blobs, key); !errors.Is(err, blobstore.ErrDamaged) {
		t.Errorf("got %v", err)
	}
}

// undeletable fails to delete one blob.
type undeletable struct {
	blobstore.Store
	key string
}

func (s undeletable) Delete(ctx context.Context, key string) error {
	if key == s.key {
		return errors.New("500 InternalError")
	}
	return s.Store.Delete(ctx, key)
}

func TestPurgeContinuesAfterAFailingBlob(t *testing.T) {
	blobs := undeletable{blobstore.NewMemory(), definitionKey("stuck")}
	s := New(func(...records.Change) error { return nil }, blobs)
	for _, id := range []string{"stuck", "other"} {
		check(t, blobstore.PutBytes(t.Context(), blobs, definitionKey(id), nil))
		s.garbage = append(s.garbage, Header{ID: id, IsTombstone: true})
	}
	if err := s.Purge(t.Context()); err == nil || len(s.garbage) != 1 || s.garbage[0].ID != "stuck" {
		t.Errorf("error %v, remaining %v", err, s.garbage)
	}
}
