// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package fetch

import (
	"cmp"
	"context"
	"errors"
	"log/slog"
	"os"
	"path/filepath"
	"time"

	"github.com/distorch/distorch/internal/base/backoff"
	"github.com/distorch/distorch/store"
)

const (
	listEvery = 10 * time.Second
	tryAgain  = 30 * time.Second
)

// Follower keeps a folder in step with a list of models, which may change.
type Follower struct {
	List string // file that Read reads
	Dir  string
	Log  *slog.Logger
	// Peer copies a model from other nodes, unless it is here, and says where it lies.
	Peer func(ctx context.Context, name string) (path string, err error)
	// Free is what a folder's disk has left; nil, or an error: not known.
	Free func(dir string) (int64, error)

	said    string // what was wrong last
	refused map[Model]refusal
	right   map[Model]bool // of other nodes, compared with their digests
}

// refusal keeps a model from being fetched until its file comes or goes, or the list
// changes.
type refusal struct {
	err   error
	there bool
	until time.Time // when the refusal expires; zero: never
}

// Run fetches what the list has until ctx ends. Nothing that is wrong with a list or a
// model ends it. Files of models that leave the list stay.
func (f *Follower) Run(ctx context.Context) error {
	f.refused, f.right = map[Model]refusal{}, map[Model]bool{}
	for {
		err := f.round(ctx)
		if ctx.Err() != nil {
			return nil
		}
		wait, said := listEvery, ""
		if err != nil {
			wait, said = tryAgain, err.Error()
		}
		if said != "" && said != f.said {
			f.Log.Warn("models not fetched", "error", err)
		}
		f.said = said
		if !backoff.Sleep(ctx, wait) {
			return nil
		}
	}
}

// round has all models of the list, one after another.
func (f *Follower) round(ctx context.Context) error {
	models, err := Read(f.List)
	if err != nil {
		return err
	}
	if len(models) == 0 {
		return nil
	}
	if err := os.MkdirAll(f.Dir, 0o755); err != nil {
		return err
	}
	var failed []error
	for _, m := range models {
		there := exists(filepath.Join(f.Dir, m.Name))
		if r := f.refused[m]; r.err != nil && r.there == there && (r.until.IsZero() || time.Now().Before(r.until)) {
			failed = append(failed, r.err)
			continue
		}
		came, err := f.fetch(ctx, m)
		if ctx.Err() != nil {
			return nil
		}
		if _, final := errors.AsType[*RefusedError](err); final {
			f.refused[m] = refusal{err: err, there: there}
		}
		if later, ok := errors.AsType[*retryAfterError](err); ok {
			f.refused[m] = refusal{err, there, later.until}
		}
		if errors.Is(err, store.ErrInUse) {
			continue // another node fetches it into the same folder
		}
		if err != nil {
			failed = append(failed, err)
		} else if came {
			f.Log.Info("model fetched", "model", m.Name, "from", cmp.Or(shown(m.URL), "other nodes"))
		}
	}
	return errors.Join(failed...)
}

func (f *Follower) fetch(ctx context.Context, m Model) (came bool, err error) {
	if m.Peer == "" {
		return Fetch(ctx, f.Dir, m, f.Free)
	}
	path, err := f.Peer(ctx, m.Peer)
	if err != nil || f.right[m] {
		return false, err
	}
	got, err := digest(ctx, path)
	if err == nil && got != m.Digest {
		err = refused("the nodes' %s has %s, and the list says %s: correct the digest, or name another model", m.Peer, got, m.Digest)
	}
	f.right[m] = err == nil
	return err == nil, err
}
