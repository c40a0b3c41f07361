// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package patches

import (
	"errors"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"github.com/distorch/distorch/internal/base/digestdir"
)

// Keep stores a file that a deployment's recorded graphs read, so that agents can fetch it, and returns
// its path. The file stays while a spec or plan names it, and for at least idleAfter. The function file
// finds an upload by its SHA-256, and its error is returned unchanged.
func (p *Patches) Keep(deployment, digest string, file func(digest string) (string, error)) (string, error) {
	p.touch(deployment, []string{digest})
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
