// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package comfy

import (
	"context"
	"errors"
	"fmt"
	"io/fs"
	"net/http"
	"path"

	"github.com/distorch/distorch/internal/base/plaintext"
)

// errForeignFile does not reveal whether another client has a file of that name.
var errForeignFile = errors.New("is not stored, or belongs to another client; upload the file yourself")

type fileOwnerKey struct{}

// withFileOwner marks the requests of client tokens, so that their files belong to the token's name. An
// operator's files stay shared, as do those of ComfyUI's port, whose requests do not pass here.
func withFileOwner(next http.Handler) http.Handler {
	return http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		if ctx := r.Context(); !IsOperator(ctx) {
			r = r.WithContext(context.WithValue(ctx, fileOwnerKey{}, "client/"+Caller(ctx)))
		}
		next.ServeHTTP(w, r)
	})
}

// fileOwner returns the owner of the files that a request uploads or makes, or "" if they are shared.
func fileOwner(ctx context.Context) string {
	owner, _ := ctx.Value(fileOwnerKey{}).(string)
	return owner
}

// checkOwnership returns errForeignFile if a bound prompt names a file that is, or may be, another owner's.
func checkOwnership(p *Prompt) error {
	for _, b := range p.Bindings {
		if f := b.Files[0]; !b.IsFolder && f.Digest == "" && (p.Owner != "" || f.Owner != "") {
			return fmt.Errorf("input %s of node %s: %s %w", b.Input, b.Node, plaintext.Quote(path.Join(f.File.Subfolder, f.File.Name)), errForeignFile)
		}
	}
	return nil
}

// mayDownload reports whether the caller may read a file that a result lists. A node can list any name, so
// owning the result is not enough. A token reads only stored files, because workers do not know owners.
func (s *Server) mayDownload(ctx context.Context, f FileRef) (bool, error) {
	if fileOwner(ctx) == "" {
		return true, nil
	}
	stored, err := s.files.Stat(ctx, f)
	if errors.Is(err, fs.ErrNotExist) {
		return false, nil
	}
	return err == nil && stored.IsUsableBy(fileOwner(ctx)), err
}
