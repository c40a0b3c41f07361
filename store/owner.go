// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package store

import (
	"context"
	"errors"

	"google.golang.org/protobuf/types/known/wrapperspb"
)

// OwnedError says that a state is another cluster's.
type OwnedError struct{ Cluster string }

func (e *OwnedError) Error() string { return "it belongs to cluster " + e.Cluster }

// Own claims the state for a cluster, by its id: in an etcd that others use, two with one
// prefix would write over each other's. It returns an OwnedError to the second.
func (s *Store) Own(ctx context.Context, cluster string) error {
	key := newKey[*wrapperspb.StringValue](kindOwner, "id")
	_, err := Create(ctx, s, key, wrapperspb.String(cluster))
	if !errors.Is(err, ErrExists) {
		return err
	}
	owner, err := Get(ctx, s, key)
	if err == nil && owner.Value.GetValue() != cluster {
		return &OwnedError{owner.Value.GetValue()}
	}
	return err
}
