// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package pytorch

import (
	"archive/zip"
	"cmp"
	"context"
	"errors"
	"fmt"
	"net/url"
	"os"
	"path"
	"path/filepath"
	"slices"
	"strings"
	"time"

	"github.com/distorch/distorch/agent/fetch"
	"github.com/distorch/distorch/cmd/internal/setup/screen"
)

const progressInterval = 250 * time.Millisecond

// ReportSteps returns a receiver of progress that calls report once for each step, as a log needs it.
func ReportSteps(report func(step string)) func(screen.Progress) {
	var previous string
	return func(p screen.Progress) {
		if step, _, _ := strings.Cut(p.Text, ":"); step != previous {
			report(step)
			previous = step
		}
	}
}

// wheel is one file of a Python package.
type wheel struct {
	url    string
	sha256 string
	size   int64 // in bytes; 0 if the index does not list it
}

// name returns the wheel's file name, or "" if its URL is invalid.
func (w wheel) name() string {
	u, err := url.Parse(w.url)
	if err != nil {
		return ""
	}
	return path.Base(u.Path)
}

// fileURL returns the URL of an absolute path.
func fileURL(file string) string {
	return (&url.URL{Scheme: "file", Path: "/" + strings.TrimPrefix(filepath.ToSlash(file), "/")}).String()
}

func (p Plan) wheelPath(w wheel) string { return filepath.Join(p.path(wheelDir), w.name()) }

// measureDownloads returns the downloaded and the total bytes, from the files that package fetch keeps.
func (p Plan) measureDownloads(wheels []wheel) (done, total int64) {
	for _, w := range wheels {
		var size int64
		for _, suffix := range []string{".part", ""} {
			if info, err := os.Stat(p.wheelPath(w) + suffix); err == nil {
				size = info.Size()
			}
		}
		note, _, _ := fetch.Noted(p.wheelPath(w) + ".fetching")
		done, total = done+size, total+max(w.size, size, note.Total)
	}
	return done, total
}

// downloadWheels downloads and verifies the missing wheels. It stops as soon as the disk is too full to unpack them.
func (p Plan) downloadWheels(ctx context.Context, subject string, wheels []wheel, report func(screen.Progress)) error {
	checkProgress := func() error {
		done, total := p.measureDownloads(wheels)
		report(screen.Progress{Done: done, Total: total, Text: fmt.Sprintf("Downloading %s: %s of %s", subject, formatBytes(done), formatBytes(total))})
		return p.requireSpace(total - done + unpackFactor*total)
	}
	if err := checkProgress(); err != nil {
		return err
	}
	ctx, cancel := context.WithCancel(ctx)
	defer cancel()
	result := make(chan error)
	go func() { result <- p.fetchWheels(ctx, wheels) }()
	ticker := time.NewTicker(progressInterval)
	defer ticker.Stop()
	for {
		select {
		case err := <-result:
			return cmp.Or(err, checkProgress())
		case <-ticker.C:
			if err := checkProgress(); err != nil {
				cancel()
				<-result //nolint:errcheck // the download was cancelled
				return err
			}
		}
	}
}

// fetchWheels begins with the wheels of unknown size, so that the total is known early.
func (p Plan) fetchWheels(ctx context.Context, wheels []wheel) error {
	for _, w := range slices.SortedStableFunc(slices.Values(wheels), func(a, b wheel) int { return cmp.Compare(a.size, b.size) }) {
		_, err := fetch.Fetch(ctx, p.path(wheelDir), fetch.Model{URL: w.url, Digest: "sha256:" + w.sha256, Name: w.name()}, nil)
		if _, isMismatch := errors.AsType[*fetch.RefusedError](err); isMismatch {
			return fmt.Errorf("the download of %s has a wrong checksum, and was discarded. Try again, and check whether a proxy or virus scanner changes downloads", w.name())
		}
		if err != nil {
			return fmt.Errorf("cannot download %s. Check the internet connection, and try again to resume. Cause: %w", w.name(), err)
		}
	}
	return nil
}

// openWheel opens a downloaded wheel. It deletes a damaged one, so that the next attempt downloads it again.
func (p Plan) openWheel(w wheel) (*zip.ReadCloser, error) {
	archive, err := zip.OpenReader(p.wheelPath(w))
	if err != nil {
		return nil, errors.Join(fmt.Errorf("cannot read the download %s: %w. Try again", w.name(), err), os.Remove(p.wheelPath(w)))
	}
	return archive, nil
}

// measureUnpacked returns the bytes of all files in the downloaded wheels.
func (p Plan) measureUnpacked(wheels []wheel) (bytes int64, err error) {
	for _, w := range wheels {
		archive, err := p.openWheel(w)
		if err != nil {
			return 0, err
		}
		for _, file := range archive.File {
			bytes += file.FileInfo().Size()
		}
		archive.Close()
	}
	return bytes, nil
}
