// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package comfy

import (
	"context"
	"crypto/sha256"
	"encoding/hex"
	"errors"
	"fmt"
	"io"
	"maps"
	"net/http"
	"slices"
	"strings"
	"time"

	"github.com/distorch/distorch/cmd/internal/batchfiles"
	"github.com/distorch/distorch/cmd/internal/cli/cmdutil"
	"github.com/distorch/distorch/cmd/internal/output"
	"github.com/distorch/distorch/coordinator/farm/batch"
	"github.com/distorch/distorch/internal/base/backoff"
)

const (
	pollInterval = 500 * time.Millisecond
	// stallTimeout is how long a download may receive nothing before it is started again.
	stallTimeout     = time.Minute
	maxShownFailures = 5
	// maxFileAttempts is how often one file is requested from a coordinator that lists its result.
	maxFileAttempts = 3
)

// farmClient is the part of cmdutil.Farm that uploads and downloads use.
type farmClient interface {
	Do(ctx context.Context, method, path string, body any) (*http.Response, error)
	JSON(ctx context.Context, method, path string, in, out any) error
}

// download follows a batch and saves its results.
type download struct {
	farm     farmClient
	folder   *batchfiles.Folder
	progress *output.Progress

	status     batch.Status
	rows       map[int]batchfiles.Row // prompts that have ended and whose files are saved, by index
	downloaded int                    // files
	missing    int                    // prompts with a file that is missing or damaged
	attempts   map[string]int         // failed downloads, by file
	failures   int                    // rows of failed prompts
	notice     string                 // the last one printed
}

// follow returns when the batch has ended and all results are saved. It waits for an unreachable
// coordinator until ctx ends.
func (d *download) follow(ctx context.Context) error {
	d.rows, d.attempts = map[int]batchfiles.Row{}, map[string]int{}
	for {
		err := d.poll(ctx)
		switch {
		case ctx.Err() != nil:
			return context.Cause(ctx)
		case isTemporary(err):
			d.notify("waiting for the coordinator: " + cmdutil.OneLine(err))
		case err != nil:
			return err
		case len(d.rows) == d.status.Total && d.status.Ended() == d.status.Total:
			return nil
		case d.status.State == batch.StatePaused:
			paused := strings.TrimSuffix("the batch is paused: "+d.status.Problem, ": ")
			d.notify(fmt.Sprintf("%s; `distorch comfy batches resume %s` continues it", paused, d.status.ID))
		default:
			d.notify(d.status.Problem)
		}
		backoff.Sleep(ctx, pollInterval)
	}
}

func isTemporary(err error) bool {
	refused, ok := errors.AsType[*cmdutil.FarmError](err)
	return cmdutil.ExitCode(err) == cmdutil.ExitUnreachable || ok && refused.Status == http.StatusTooManyRequests
}

// notify prints a notice unless the previous one was about the same subject, which ends at its first colon.
func (d *download) notify(notice string) {
	subject, _, _ := strings.Cut(notice, ":")
	if subject != d.notice && notice != "" {
		d.progress.Line("%s", output.Clean(notice))
	}
	d.notice = subject
}

// poll reads the status, and saves the results that have ended since the last call.
func (d *download) poll(ctx context.Context) error {
	var status batch.Status
	if err := d.farm.JSON(ctx, http.MethodGet, batchPath(d.status.ID), nil, &status); err != nil {
		return err
	}
	if status.Retries != d.status.Retries {
		maps.DeleteFunc(d.rows, func(_ int, row batchfiles.Row) bool { return row.Outcome != batch.Done })
		d.failures = 0
	}
	d.status = status
	d.showProgress()
	for first := 0; first < status.Total && len(d.rows) < status.Ended(); {
		count := 0 // of consecutive prompts without a row
		for count < batch.MaxPageSize && first+count < status.Total && d.rows[first+count].Outcome == "" {
			count++
		}
		if count > 0 {
			if err := d.savePage(ctx, first, count); err != nil {
				return err
			}
		}
		first += max(count, 1)
	}
	return nil
}

func (d *download) showProgress() {
	var notes []string
	if d.failures > 0 {
		notes = append(notes, fmt.Sprintf("%d failed", d.failures))
	}
	if end := formatExpectedEnd(d.status.ExpectedEnd, time.Now()); end != "" {
		notes = append(notes, "ends "+end)
	}
	d.progress.Step("prompts", int64(len(d.rows)), int64(d.status.Total), strings.Join(notes, ", "))
}

func (d *download) savePage(ctx context.Context, first, count int) error {
	var page batch.Page
	if err := d.farm.JSON(ctx, http.MethodGet, fmt.Sprintf("%s/results?offset=%d&limit=%d", batchPath(d.status.ID), first, count), nil, &page); err != nil {
		return err
	}
	for _, result := range page.Results {
		if result.Outcome == batch.Pending || result.Index < first || result.Index >= first+count {
			continue
		}
		row, err := d.saveResult(ctx, result)
		if err != nil {
			return err
		}
		d.rows[result.Index] = row
		switch {
		case row.Outcome == batch.Failed:
			if d.failures++; d.failures <= maxShownFailures {
				d.progress.Line("prompt %d failed: %s", row.Index+1, output.Clean(row.Error))
			}
		case row.Error != "":
			if d.missing++; d.missing <= maxShownFailures {
				d.progress.Line("prompt %d was not downloaded: %s", row.Index+1, output.Clean(row.Error))
			}
		}
		d.showProgress()
	}
	return nil
}

// saveResult downloads those files of a result that the folder lacks.
func (d *download) saveResult(ctx context.Context, result batch.Result) (batchfiles.Row, error) {
	row := batchfiles.Row{Result: result, Saved: []string{}}
	for file := range result.Files {
		name := d.folder.FileName(result, file)
		if !d.folder.Has(name) {
			err := d.saveFile(ctx, name, result.Files[file].Digest, fmt.Sprintf("%s/results/%d/files/%d", batchPath(d.status.ID), result.Index, file))
			if cmdutil.ExitCode(err) == cmdutil.ExitUnreachable && ctx.Err() == nil {
				d.attempts[name]++
			}
			if cmdutil.ExitCode(err) == cmdutil.ExitNotFound || err != nil && d.attempts[name] >= maxFileAttempts {
				row.Error = err.Error()
				continue
			}
			if err != nil {
				return row, fmt.Errorf("cannot save %s: %w", name, err)
			}
			d.downloaded++
		}
		row.Saved = append(row.Saved, name)
	}
	return row, nil
}

// saveFile downloads one file. It keeps the file only if it has the digest, unless that is empty.
func (d *download) saveFile(ctx context.Context, name, digest, path string) error {
	ctx, cancel := context.WithCancelCause(ctx)
	defer cancel(nil)
	stalled := time.AfterFunc(stallTimeout, func() { cancel(cmdutil.UnreachableError(errors.New("the download has stalled"))) })
	defer stalled.Stop()
	response, err := d.farm.Do(ctx, http.MethodGet, path, nil)
	if err != nil {
		return err
	}
	defer response.Body.Close()
	return d.folder.Write(name, func(w io.Writer) error {
		hash := sha256.New()
		_, err := io.Copy(io.MultiWriter(w, hash), responseReader{response.Body, stalled})
		if err == nil && digest != "" && hex.EncodeToString(hash.Sum(nil)) != digest {
			err = cmdutil.UnreachableError(errors.New("the file is damaged: its SHA-256 is not the one that was recorded"))
		}
		return err
	})
}

// responseReader marks read errors as temporary, unlike errors of the local disk. Each read resets a timer.
type responseReader struct {
	body    io.Reader
	stalled *time.Timer
}

func (r responseReader) Read(p []byte) (int, error) {
	n, err := r.body.Read(p)
	r.stalled.Reset(stallTimeout)
	if err != nil && !errors.Is(err, io.EOF) {
		err = cmdutil.UnreachableError(err)
	}
	return n, err
}

func (d *download) sortedRows() []batchfiles.Row {
	return cmdutil.Map(slices.Sorted(maps.Keys(d.rows)), func(index int) batchfiles.Row { return d.rows[index] })
}
