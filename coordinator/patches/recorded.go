// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package patches

import (
	"context"
	"errors"
	"slices"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"github.com/distorch/distorch/coordinator/internal/uploads"
	"github.com/distorch/distorch/internal/base/digestdir"
)

// Uploads returns the store of uploaded weights.
func (p *Patches) Uploads() *uploads.Store { return p.uploads }

// listNeededFiles returns the ids of the files of all recorded deployments but the unloaded cache entries.
// A client sends the files of such an entry again if they are missing.
func (p *Patches) listNeededFiles(ctx context.Context) (map[string]bool, error) {
	st, _, err := p.cfg.Deployments.State(ctx)
	if err != nil {
		return nil, err
	}
	needed := map[string]bool{}
	for name, spec := range st.Specs {
		plan := st.Plans[name].Value
		if e := plan.GetEviction(); e != nil && !e.GetWaiting() && e.GetInRam() == nil {
			continue
		}
		for _, file := range slices.Concat(spec.Value.GetRecorded().GetFiles(), plan.GetRecorded().GetFiles()) {
			needed[file.GetId()] = true
		}
	}
	return needed, nil
}

// verifyUploads removes the damaged files among the wanted uploads, so that clients send them again. A
// file is read once after each start or change. Keep does not wait for that, because a model takes minutes.
func (p *Patches) verifyUploads(ctx context.Context, wanted map[string]bool) {
	for digest, isWanted := range wanted {
		if !isWanted || ctx.Err() != nil {
			continue
		}
		if _, release, err := p.uploads.Files().Use(digest); err == nil {
			release()
		} else if errors.Is(err, digestdir.ErrMismatch) {
			p.log.Warn("removed a damaged upload", "error", err)
		}
	}
}

// Keep returns the path of a file that a deployment's recorded graphs read, and that agents can fetch.
// Unless Uploads has the file, it takes the blob that the function file finds, whose error is returned
// unchanged. That copy stays while a spec or plan names it, and for at least idleAfter.
func (p *Patches) Keep(deployment, digest string, file func(digest string) (string, error)) (string, error) {
	p.touch(deployment, []string{digest})
	if path, _, ok := p.uploads.Files().Find(digest); ok {
		return path, nil
	}
	path, release, err := p.files.Use(digest)
	if errors.Is(err, digestdir.ErrMissing) || errors.Is(err, digestdir.ErrMismatch) {
		var from string
		if from, err = file(digest); err != nil {
			return "", err
		}
		path, release, err = p.files.Take(digest, from)
	}
	if err != nil {
		return "", status.Errorf(codes.InvalidArgument, "blob %.80s: %v", digest, err)
	}
	release()
	return path, nil
}
