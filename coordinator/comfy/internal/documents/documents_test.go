// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package documents

import (
	"errors"
	"testing"

	"github.com/distorch/distorch/coordinator/farm/blobcheck"
	"github.com/distorch/distorch/coordinator/farm/blobstore"
)

func TestSweepAndDamage(t *testing.T) {
	ctx := t.Context()
	blobs, err := blobstore.OpenFolder(t.TempDir())
	if err != nil {
		t.Fatal(err)
	}
	put := func(f *Folder) Digest {
		d, err := f.Put(ctx, []byte("same"))
		if err != nil {
			t.Fatal(err)
		}
		return d
	}
	earlier, f := NewFolder(blobs, "bodies/"), NewFolder(blobs, "bodies/")
	orphan, restored, fresh, released := put(earlier), put(earlier), put(f), put(f)
	f.Retain(restored)
	f.Release(released)
	expect := func(when string, want map[Digest]error) {
		t.Helper()
		for d, wantErr := range want {
			if got, err := f.Get(ctx, d); !errors.Is(err, wantErr) || err == nil && string(got) != "same" {
				t.Errorf("%s: got %q, %v; want error %v", when, got, err, wantErr)
			}
		}
	}
	errDeposed := errors.New("deposed")
	if err := errors.Join(f.Collect(ctx), f.Sweep(ctx, func() error { return errDeposed })); !errors.Is(err, errDeposed) {
		t.Fatal(err)
	}
	expect("deposed", map[Digest]error{orphan: nil, restored: nil, fresh: nil, released: ErrLost})
	if err := f.Sweep(ctx, func() error { return nil }); err != nil {
		t.Fatal(err)
	}
	expect("swept", map[Digest]error{orphan: ErrLost, restored: nil, fresh: nil})
	if err := blobstore.PutBytes(ctx, blobs, "bodies/"+string(fresh), []byte("other")); err != nil {
		t.Fatal(err)
	}
	expect("damaged", map[Digest]error{fresh: ErrLost})
	for d, want := range map[Digest]error{restored: nil, fresh: blobstore.ErrDamaged} {
		if err := blobcheck.Verify(ctx, blobs, "bodies/"+string(d)); !errors.Is(err, want) {
			t.Errorf("a backup's check: %v, want %v", err, want)
		}
	}
}
