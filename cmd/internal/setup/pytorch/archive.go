// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package pytorch

import (
	"archive/zip"
	"context"
	"errors"
	"fmt"
	"io"
	"io/fs"
	"os"
	"slices"

	"github.com/distorch/distorch/agent/fetch"
	"github.com/distorch/distorch/cmd/internal/setup/recipe"
	"github.com/distorch/distorch/internal/base/wholefile"
)

const (
	archiveFile = scratchDir + "/archive.zip"
	// maxArchiveBytes limits a download of source code, and also its unpacked files.
	maxArchiveBytes = 2 << 30
)

var errUnsafeArchive = errors.New("the archive is too large, or has an unexpected layout")

func (p Plan) openURL(ctx context.Context, url string, scope fetch.Scope) (io.ReadCloser, error) {
	if p.open != nil {
		return p.open(ctx, url, scope)
	}
	return fetch.Open(ctx, url, scope)
}

func (p Plan) downloadComfyUI(ctx context.Context, c ComfyUI) error {
	err := p.downloadArchive(ctx, recipe.Repository+"/archive/refs/tags/v"+c.Version+".zip", fetch.AllHosts, c.source(), true)
	if errors.Is(err, fetch.ErrNotFound) {
		return fmt.Errorf("%s has no release %s. Update the other PC's ComfyUI to a release, and try again", recipe.Repository, c.Version)
	}
	if err != nil && !isDiskFull(err) {
		return fmt.Errorf("cannot download ComfyUI %s. Check the internet connection, and try again. Cause: %w", c.Version, err)
	}
	return err
}

// downloadArchive unpacks a zip archive into a new folder. With hasTopFolder, it unpacks the archive's only folder.
func (p Plan) downloadArchive(ctx context.Context, url string, scope fetch.Scope, folder string, hasTopFolder bool) error {
	if err := p.requireSpace(0); err != nil {
		return err
	}
	body, err := p.openURL(ctx, url, scope)
	if err != nil {
		return err
	}
	defer body.Close()
	if err := wholefile.Write(p.path(archiveFile), 0o644, func(w io.Writer) error {
		size, err := io.Copy(w, io.LimitReader(body, maxArchiveBytes))
		if size == maxArchiveBytes {
			return errUnsafeArchive
		}
		return err
	}); err != nil {
		return err
	}
	archive, err := zip.OpenReader(p.path(archiveFile))
	if err != nil {
		return err
	}
	defer archive.Close()
	return p.unpackArchive(&archive.Reader, folder, hasTopFolder)
}

// unpackArchive omits links, which could lead out of the folder. The zip reader enforces the sizes that it lists.
func (p Plan) unpackArchive(archive *zip.Reader, folder string, hasTopFolder bool) error {
	archive.File = slices.DeleteFunc(archive.File, func(f *zip.File) bool { return !f.Mode().IsRegular() })
	var size uint64
	for _, file := range archive.File {
		if size += min(file.UncompressedSize64, maxArchiveBytes); size >= maxArchiveBytes || !fs.ValidPath(file.Name) {
			return errUnsafeArchive
		}
	}
	if err := p.requireSpace(int64(size)); err != nil {
		return err
	}
	var files fs.FS = archive
	if hasTopFolder {
		top, err := fs.ReadDir(archive, ".")
		if err != nil || len(top) != 1 || !top[0].IsDir() {
			return errUnsafeArchive
		}
		if files, err = fs.Sub(archive, top[0].Name()); err != nil {
			return err
		}
	}
	return os.CopyFS(folder, files)
}
