// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package blobstore

import (
	"errors"
	"strings"
	"testing"

	"github.com/distorch/distorch/internal/base/diskspace"
)

func TestFolderLeavesSpaceForEtcd(t *testing.T) {
	const blob = "ten bytes."
	for _, c := range []struct {
		free, total int64
		want        error
	}{
		{maxReserve + 10, 1 << 40, nil}, {maxReserve + 9, 1 << 40, ErrFull}, {110, 400, nil}, {109, 400, ErrFull}, {0, 0, nil},
	} {
		f := &folder{dir: t.TempDir(), readSpace: func(string) (int64, int64, error) { return c.free, c.total, nil }}
		err := PutBytes(t.Context(), f, "a", []byte(blob))
		if !errors.Is(err, c.want) || err != nil && !strings.Contains(err.Error(), "reserved for etcd") {
			t.Errorf("%d of %d bytes are free: %v, want %v", c.free, c.total, err, c.want)
		}
	}
	if free, total, err := diskspace.Read(t.TempDir()); err != nil || free <= 0 || free > total {
		t.Errorf("this disk has %d of %d bytes free: %v", free, total, err)
	}
}
