// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package migrate

import (
	"context"
	"crypto/sha256"
	"encoding/json/jsontext"
	"encoding/json/v2"
	"errors"
	"fmt"
	"log/slog"
	"strings"

	"github.com/distorch/distorch/coordinator/farm/blobcheck"
	"github.com/distorch/distorch/coordinator/farm/blobstore"
	"github.com/distorch/distorch/coordinator/farm/pyjson"
	"github.com/distorch/distorch/internal/base/storageversion"
	"github.com/distorch/distorch/store/records"
)

// The keys and names in this file are those of stored data. They must not follow changes in package comfy.

// queueVersionKey is the queue's record that holds an encoded storageversion.Record.
const queueVersionKey = "state/storage-version"

// Queue migrates the records and blobs of the ComfyUI API. Its storage version is one of the queue's records, so a
// backup restores both together. Only the dispatcher may run it, before it reads the queue.
type Queue struct {
	Records records.Store
	Blobs   blobstore.Store
	Release string
	Log     *slog.Logger // may be nil
}

// Migrate converts the queue. Without isClusterCurrent, a coordinator of an older release may dispatch later and
// write old forms again. The version then stays, so that the next term repeats the conversion.
//
// An inaccessible blob of a batch is no error, because the rest of the queue must start. The migration then stays
// unfinished, so that a later term converts that blob. Without its digest, it would count as damaged for ever.
func (q Queue) Migrate(ctx context.Context, isClusterCurrent bool) error {
	if err := q.migrate(ctx, isClusterCurrent); !errors.Is(err, errPostponed) {
		return err
	}
	return nil
}

func (q Queue) migrate(ctx context.Context, isClusterCurrent bool) error {
	place := storageversion.Place{
		Name: "the queue of the ComfyUI API (its record " + queueVersionKey + " in etcd)",
		Load: func(ctx context.Context) ([]byte, error) {
			found, err := q.list(ctx, queueVersionKey)
			return found[queueVersionKey], err
		},
		Swap:  func(ctx context.Context, _, next []byte) error { return q.put(ctx, queueVersionKey, next) }, // The fence excludes other writers.
		Steps: map[int]storageversion.Step{2: q.convert},
	}
	if isClusterCurrent {
		return place.Migrate(ctx, storageversion.Current, q.Release)
	}
	if r, err := place.Read(ctx, storageversion.Current); err != nil || r.IsCurrent() {
		return err
	}
	if err := q.convert(ctx); err != nil {
		return fmt.Errorf("migrate the queue of the ComfyUI API: %w", err)
	}
	return nil
}

func (q Queue) convert(ctx context.Context) error {
	for _, step := range []storageversion.Step{q.moveOutputs, q.eraseConnection, q.addBatchDigests} { // Only the last one may return errPostponed.
		if err := step(ctx); err != nil {
			return err
		}
	}
	return nil
}

func (q Queue) list(ctx context.Context, prefix string) (map[string][]byte, error) {
	found := map[string][]byte{}
	return found, q.Records.List(ctx, prefix, func(key string, value []byte) error {
		found[key] = append([]byte{}, value...)
		return nil
	})
}

func (q Queue) put(ctx context.Context, key string, value []byte) error {
	return q.Records.Commit(ctx, []records.Change{{Key: key, Value: value}})
}

// moveOutputs gives a record of its own to each delivered output in the member "told" of a prompt's record.
func (q Queue) moveOutputs(ctx context.Context) error {
	prompts, err := q.list(ctx, "prompts/")
	if err != nil {
		return err
	}
	outputs, err := q.list(ctx, "outputs/")
	if err != nil {
		return err
	}
	type output struct {
		Prompt   string         `json:"prompt"`
		Executed jsontext.Value `json:"executed"`
	}
	for key, value := range prompts {
		var prompt struct {
			ID   string                    `json:"id"`
			Told map[string]jsontext.Value `json:"told"`
		}
		if json.Unmarshal(value, &prompt, lenient()) != nil || prompt.Told == nil { // The dispatcher reports a damaged record.
			continue
		}
		for node, executed := range prompt.Told {
			outputKey := fmt.Sprintf("outputs/%s/%.8x", strings.TrimPrefix(key, "prompts/"), sha256.Sum256([]byte(node)))
			var later output
			if json.Unmarshal(outputs[outputKey], &later, lenient()) == nil && later.Prompt == prompt.ID {
				continue
			}
			record, err := json.Marshal(output{prompt.ID, executed}, lenient())
			if err == nil {
				err = q.put(ctx, outputKey, record)
			}
			if err != nil {
				return err
			}
		}
		rest, _ := withoutMember(value, "told")
		if err := q.put(ctx, key, rest); err != nil {
			return err
		}
	}
	return nil
}

// eraseConnection removes the node pack's connection line, a secret, from the settings that 0.1.0 stored.
// It leaves settings that are damaged or unreadable, because the queue must start without them.
func (q Queue) eraseConnection(ctx context.Context) error {
	const key = "user/comfy.settings.json"
	settings, err := blobstore.GetBytes(ctx, q.Blobs, key)
	if err != nil {
		return keepOutage(ctx, err)
	}
	rest, isFound := withoutMember(pyjson.Escape(settings), "distorch.connection")
	if !isFound {
		return nil
	}
	if err := blobcheck.Verify(ctx, q.Blobs, key); err != nil {
		return keepOutage(ctx, err)
	}
	return blobstore.PutBytes(ctx, q.Blobs, key, pyjson.Restore(rest))
}

// keepOutage returns err if it affects the whole blob store, and otherwise nil.
func keepOutage(ctx context.Context, err error) error {
	if err != nil && blobstore.IsOutage(ctx, err) {
		return err
	}
	return nil
}
