// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package batchstore

import (
	"context"
	"crypto/sha256"
	"encoding/hex"
	"encoding/json"
	"errors"
	"fmt"

	"github.com/distorch/distorch/coordinator/farm/batch"
	"github.com/distorch/distorch/coordinator/farm/blobcheck"
	"github.com/distorch/distorch/coordinator/farm/blobstore"
)

var (
	// ErrDamaged means that a blob does not have the content that was written.
	ErrDamaged = errors.New("damaged")
	// ErrOutputRefused means that the blob store answers, but has not stored the record of a result.
	ErrOutputRefused = errors.New("cannot store the record of the result")
)

func digestOf(content []byte) string {
	sum := sha256.Sum256(content)
	return hex.EncodeToString(sum[:])
}

// encodeOutput returns the blob that holds output under key.
func encodeOutput(key string, output batch.Output) ([]byte, error) {
	object, err := json.Marshal(output)
	if err != nil {
		return nil, err
	}
	return blobcheck.EmbedDigest(key, object), nil
}

// decodeOutput reverts encodeOutput, or returns ErrDamaged.
func decodeOutput(key string, blob []byte) (output batch.Output, _ error) {
	if _, isMatch := blobcheck.CheckEmbeddedDigest(key, blob); !isMatch || json.Unmarshal(blob, &output) != nil {
		return batch.Output{}, ErrDamaged
	}
	return output, nil
}

// putOutput stores the record of a result.
func (s *Store) putOutput(ctx context.Context, key string, output batch.Output) error {
	blob, err := encodeOutput(key, output)
	if err == nil {
		err = blobstore.PutBytes(ctx, s.blobs, key, blob)
	}
	if err != nil && !blobstore.IsOutage(ctx, err) {
		return fmt.Errorf("%w: %w", ErrOutputRefused, err)
	}
	return err
}

// Definition returns the definition that Create stored. The error matches blobstore.ErrNotFound or
// ErrDamaged if a retry cannot help.
func (s *Store) Definition(ctx context.Context, id string) ([]byte, error) {
	h, ok := s.Header(id)
	if !ok { // the digest is unknown
		return nil, fmt.Errorf("the record of batch %s is missing or %w", id, ErrDamaged)
	}
	definition, err := blobstore.GetBytes(ctx, s.blobs, definitionKey(id))
	if err == nil && h.DefinitionDigest == "" { // The migration could not read it.
		return nil, fmt.Errorf("%s in %s is not migrated yet; restart the coordinator", definitionKey(id), s.blobs)
	}
	if err == nil && digestOf(definition) != h.DefinitionDigest {
		return nil, fmt.Errorf("%s in %s is %w", definitionKey(id), s.blobs, ErrDamaged)
	}
	return definition, err
}

// Result returns the outcome and the output of a prompt. If only this result's record is missing,
// damaged or unreadable, the result's Error says so, and the returned error is nil.
func (s *Store) Result(ctx context.Context, id string, index int) (batch.Result, error) {
	r := batch.Result{Index: index, Outcome: s.Outcome(id, index)}
	if r.Outcome != batch.Done && r.Outcome != batch.Failed {
		return r, nil
	}
	key := outputKey(id, index, r.Outcome)
	blob, err := blobstore.GetBytes(ctx, s.blobs, key)
	if err == nil {
		r.Output, err = decodeOutput(key, blob)
	}
	switch {
	case err == nil:
	case blobstore.IsOutage(ctx, err):
		return r, err
	case errors.Is(err, blobstore.ErrNotFound):
		r.Error = fmt.Sprintf("the record of this result is missing from %s; it was deleted, or the store was full or refused it", s.blobs)
	case errors.Is(err, ErrDamaged):
		r.Error = fmt.Sprintf("the record of this result, %s in %s, is damaged", key, s.blobs)
	default:
		r.Error = fmt.Sprintf("cannot read the record of this result: %v", err)
	}
	return r, nil
}
