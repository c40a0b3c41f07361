// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package store

import (
	"bytes"
	"context"
	"errors"

	"google.golang.org/protobuf/types/known/wrapperspb"

	"github.com/distorch/distorch/internal/base/storageversion"
)

const partStorageVersion = "storage-version"

// storageVersionKey holds an encoded storageversion.Record.
func storageVersionKey() Key[*wrapperspb.BytesValue] {
	return newKey[*wrapperspb.BytesValue](kindOwner, partStorageVersion)
}

// Storage returns the storage version of the cluster's state, without steps.
func (s *Store) Storage() storageversion.Place {
	key := storageVersionKey()
	return storageversion.Place{
		Name: "the cluster's state (" + key.name + " in etcd)",
		Load: func(ctx context.Context) ([]byte, error) {
			e, err := found(Get(ctx, s, key))
			return e.Value.GetValue(), err
		},
		Swap: func(ctx context.Context, old, next []byte) error {
			e, err := found(Get(ctx, s, key))
			if err != nil {
				return err
			}
			if !bytes.Equal(e.Value.GetValue(), old) {
				return storageversion.ErrChanged
			}
			if _, err = Update(ctx, s, key, wrapperspb.Bytes(next), e.Revision); errors.Is(err, ErrConflict) {
				return storageversion.ErrChanged
			}
			return err
		},
	}
}

// GuardStorageVersion returns a *storageversion.TooNewError as soon as a newer coordinator begins to
// migrate the state beyond this build's version. It returns nil when ctx ends.
func (s *Store) GuardStorageVersion(ctx context.Context) error {
	return Watch(ctx, s, newPrefix[*wrapperspb.BytesValue](partStorageVersion, kindOwner), func(c Change[*wrapperspb.BytesValue]) error {
		for _, e := range c.Entries {
			if _, err := s.Storage().Decode(e.Value.GetValue(), storageversion.Current); err != nil {
				return err
			}
		}
		return nil
	})
}
